"""Blocked Bloom filters, in which each key sets four bits within a single 64-bit word.

A lookup takes one hash, one word and one comparison, which is cheap even in pure Python (about 0.25
µs). With 10 bits per key the false positive rate is about 2 %.

For a filter of n words and h = xxh3_64(key): the word is ``h mod n``. The bits in it are the four
6-bit numbers that make up the top 24 bits of h.
"""

from __future__ import annotations

import sys
from array import array
from typing import TYPE_CHECKING

from xxhash import xxh3_64_intdigest

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

hash_key = xxh3_64_intdigest

_PAIR = [(1 << (pair & 63)) | (1 << (pair >> 6)) for pair in range(4096)]
"""Maps each 12-bit number to a 64-bit mask; each 6-bit half of the number selects one bit."""


class BloomFilter:
    """A Bloom filter, which may give false positives but never false negatives."""

    __slots__ = ("words",)

    def __init__(self, words: array[int]) -> None:
        self.words = words

    def may_contain(self, key: bytes) -> bool:
        """Report whether ``key`` may be among the keys that the filter was built from."""
        h = hash_key(key)
        words = self.words
        mask = _PAIR[h >> 52] | _PAIR[(h >> 40) & 4095]
        return words[h % len(words)] & mask == mask

    def to_bytes(self) -> bytes:
        """Return the words, little-endian."""
        words = self.words
        if sys.byteorder == "big":  # pragma: no cover - big-endian machines only
            words = array("Q", words)
            words.byteswap()
        return words.tobytes()


def build_incrementally(
    hashes: Sequence[int], bits_per_key: int, slice_keys: int = 1024
) -> Iterator[BloomFilter | None]:
    """Build a filter incrementally: yield None after each slice, and finally the filter."""
    count = max(1, -(-len(hashes) * bits_per_key // 64))
    words = array("Q", bytes(8 * count))  # a fifth of a list's size, so fewer CPU cache misses
    pair = _PAIR
    for begin in range(0, len(hashes), slice_keys):
        for h in hashes[begin : begin + slice_keys]:
            top = h >> 40
            words[h % count] |= pair[top >> 12] | pair[top & 4095]
        yield None
    yield BloomFilter(words)


def from_bytes(data: bytes | memoryview) -> BloomFilter | None:
    """Decode a Bloom filter; return None if ``data`` is shorter than one 64-bit word."""
    if not data or len(data) % 8:
        return None
    words = array("Q")
    words.frombytes(data)
    if sys.byteorder == "big":  # pragma: no cover - no such machine at hand
        words.byteswap()
    return BloomFilter(words)
