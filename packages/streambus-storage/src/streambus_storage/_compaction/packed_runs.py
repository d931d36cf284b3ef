"""Sorts the writes of a WAL segment for a flush, keeping few entries decoded at a time.

Theory of operation: this is an external merge sort, with the processor's cache as its memory.
Each group of `RUN_KEYS` writes is sorted and re-encoded in chunks. The merge decodes a chunk only
when it needs the chunk's keys. A whole memtable of decoded entries takes twice the memory, and
sorting it misses the cache several times for each entry.

Range deletes and large values are left to `MemTable`; tests/storage/compaction/test_packed_runs.py
checks that both produce the same result.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from typing import TYPE_CHECKING

import msgpack

from streambus_storage._keys import END_OF_KEYS
from streambus_storage._memtable.key_order import RUN_KEYS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_storage._merge import Slice

CHUNK_KEYS = 64
"""Number of entries per encoded chunk. The merge keeps about one chunk of each run decoded."""

SLICE_CHUNKS = 16
"""Approximate size of a merged slice, in chunks."""


class _Run:
    """A sorted run whose leading entries are decoded, while the rest remain in encoded chunks."""

    __slots__ = ("_chunks", "_keys", "_values")

    def __init__(self, chunks: deque[bytes]) -> None:
        self._chunks = chunks
        self._keys: list[bytes] = []
        self._values: list[bytes | None] = []

    def move_below(self, bound: bytes, target: dict[bytes, bytes | None]) -> None:
        """Move the entries whose keys are less than ``bound`` into ``target``."""
        keys, values = self._keys, self._values
        while self._chunks and (not keys or keys[-1] < bound):
            more_keys, more_values = msgpack.unpackb(self._chunks.popleft())
            keys += more_keys
            values += more_values
        if end := bisect_left(keys, bound):
            target.update(zip(keys[:end], values, strict=False))
            del keys[:end], values[:end]


class PackedRuns:
    """Accepts writes in order and yields the newest version of each key. Single use."""

    def __init__(self) -> None:
        self._newest: dict[bytes, bytes | None] = {}
        self._runs: list[_Run] = []
        self._first_keys: list[bytes] = []  # the first key of every chunk
        self._pack = msgpack.Packer().pack

    def add(self, keys: list[bytes], values: list[bytes | None]) -> None:
        """Add writes that are newer than all previous writes; a None value is a delete."""
        self._newest.update(zip(keys, values, strict=True))
        if len(self._newest) >= RUN_KEYS:
            self._seal()

    def _seal(self) -> None:
        keys = sorted(self._newest)
        values = list(map(self._newest.__getitem__, keys))
        chunks = deque(
            self._pack((keys[at : at + CHUNK_KEYS], values[at : at + CHUNK_KEYS]))
            for at in range(0, len(keys), CHUNK_KEYS)
        )
        self._runs.append(_Run(chunks))
        self._first_keys += keys[::CHUNK_KEYS]
        self._newest = {}

    def slices(self) -> Iterator[Slice]:
        """Yield all entries in ascending slices, none of them empty."""
        self._seal()
        for bound in (*sorted(self._first_keys)[SLICE_CHUNKS::SLICE_CHUNKS], END_OF_KEYS):
            merged: dict[bytes, bytes | None] = {}
            for run in self._runs:  # the newest comes last, and wins
                run.move_below(bound, merged)
            if keys := sorted(merged):
                yield keys, list(map(merged.__getitem__, keys))
