"""The records of the storage workloads, and the distributions in which they are requested."""

from __future__ import annotations

import random
from itertools import accumulate

from xxhash import xxh3_64_intdigest

PREFIX_BYTES = 8
KEYS_PER_PREFIX = 8
KEY_BYTES = 16
ZIPF_EXPONENT = 0.99
"""YCSB's default (Cooper and others, 2010)."""
_VALUE_OFFSETS = 1 << 20


class Dataset:
    """Numbered records with scattered keys and incompressible values; the same in every process.

    Attributes:
        loaded: The number of records before the workloads begin.
        count: The number of records, with those that workloads have inserted.
        random: The source of all choices.
    """

    def __init__(self, records: int, value_bytes: int, seed: int) -> None:
        self.loaded = self.count = records
        self.value_bytes = value_bytes
        self.random = random.Random(seed)
        self._noise = self.random.randbytes(_VALUE_OFFSETS + value_bytes)
        self._prefixes = max(1, records // KEYS_PER_PREFIX)
        self._weights = list(accumulate(1 / n**ZIPF_EXPONENT for n in range(1, records + 1)))
        self._by_popularity = self.random.sample(range(records), records)

    def key(self, number: int) -> bytes:
        """Return a record's key, as a new object: an application's keys have no cached hash."""
        prefix = xxh3_64_intdigest(number.to_bytes(8)) % self._prefixes
        return b"%08x%08x" % (prefix, number)

    def value(self, key: bytes) -> bytes:
        """Return the value to store under ``key``."""
        start = xxh3_64_intdigest(key) % _VALUE_OFFSETS
        return self._noise[start : start + self.value_bytes]

    def ranks(self, count: int) -> list[int]:
        """Draw ranks of popularity from a Zipfian distribution; 0 is the most popular."""
        return self.random.choices(range(self.loaded), cum_weights=self._weights, k=count)

    def popular_keys(self, count: int) -> list[bytes]:
        """Draw keys by popularity, which depends neither on a key's order nor on its age."""
        return [self.key(self._by_popularity[rank]) for rank in self.ranks(count)]

    def uniform_keys(self, count: int) -> list[bytes]:
        """Draw keys of loaded records, each with the same probability."""
        return list(map(self.key, self.random.choices(range(self.loaded), k=count)))
