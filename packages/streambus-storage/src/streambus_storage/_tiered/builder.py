"""Writes the tables of a tiered flush or merge, and records their extents.

Entries with different lifetimes go to different files, so that rewriting one kind spares the rest.
Each lifetime class has up to three streams of files:

- Updates: keys inside an extent of another table. Only they can hide older entries, so tombstones
  elsewhere are dropped.
- Minor partitions, which are far smaller than the typical one: metadata and slow logs.
- All other entries.

An extent is a key range that a table occupies. It never crosses a partition boundary or the start
of another table's extent.
"""

from __future__ import annotations

import contextlib
from bisect import bisect_left
from collections import Counter
from dataclasses import replace
from itertools import accumulate
from typing import TYPE_CHECKING, Any

from streambus_storage._env.filesystem import RealFileSystem
from streambus_storage._env.writeback import WritebackFileSystem
from streambus_storage._keys import END_OF_KEYS, successor
from streambus_storage._manifest.extents import Extent, Extents
from streambus_storage._manifest.sublevels import INDEX_MAX
from streambus_storage._memtable.memtable import values_of
from streambus_storage._sstable.builder import CHUNK_KEYS, entries_size, partitions
from streambus_storage._sstable.writer import WRITE_BYTES, EntryChunk, TableWriter
from streambus_storage._tiered.lifetimes import COMPACTED_TABLE_RATIO, Lifetime, Lifetimes
from streambus_storage._tuples import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from streambus_storage._manifest.sublevels import Sublevels
    from streambus_storage._manifest.version import TableMeta
    from streambus_storage._memtable.key_order import OrderSnapshot
    from streambus_storage._memtable.memtable import MemTable
    from streambus_storage._options import Options

_KINDS = _UPDATES, _MINOR, _MAIN = range(3)
_Stream = tuple[int, int]
"""The index of a lifetime class, and one of `_KINDS`."""

_CLASSES_MAX = 10
"""Further lifetime classes in one flush or merge share the files of the last one."""

STREAMS_MAX = _CLASSES_MAX * len(_KINDS)

MINOR_RATIO = 32
"""The size ratio below which a partition counts as minor, and is written to separate tables.

A minor partition is this many times smaller than the typical partition. All minor partitions
together are this many times smaller than the total data being written.
"""

_SAMPLE_KEYS = 16
"""The most entries that are measured in a run of keys. Each costs several cache misses."""


class Layout(NamedTuple):
    """The parameters that determine how a `TieredBuilder` distributes entries over tables.

    Attributes:
        others: The existing tables that the new tables do not replace.
        sizes: The expected bytes of each partition.
        lifetimes: The lifetime classes of the partitions.
        clean: The value of `TableMeta.clean` for the new tables.
        tier: The value of `Extents.tier` for the new tables.
        tables_max: The most tables that a merge writes; the last ones grow as needed. None for a
            flush.
    """

    others: Sublevels
    sizes: Mapping[bytes, int]
    lifetimes: Lifetimes
    clean: int
    tier: int = 0
    tables_max: int | None = None


def memtable_sizes(
    memtable: MemTable, order_snapshot: OrderSnapshot, options: Options, tick: Callable[[int], None]
) -> Counter[bytes]:
    """Estimate the bytes of each partition in a frozen memtable, from a sample of its entries."""
    partitioner = options.key_partitioner
    assert partitioner is not None
    sizes: Counter[bytes] = Counter()
    for keys in memtable.order.slices(order_snapshot, b"", END_OF_KEYS, CHUNK_KEYS):
        for begin, end in partitions(keys, partitioner):
            sample = keys[begin : end : 1 + (end - begin) // _SAMPLE_KEYS]
            size = entries_size(sample, values_of(map(memtable.entries.__getitem__, sample)))
            sizes[partitioner(sample[0])] += size * (end - begin) // len(sample)
        tick(0)
    return sizes


def minor_partitions(sizes: Mapping[bytes, int]) -> set[bytes]:
    """Return the partitions that are far smaller than the size-weighted median partition."""
    if not sizes:
        return set()
    ordered = sorted(sizes, key=sizes.__getitem__)
    totals = list(accumulate(map(sizes.__getitem__, ordered)))
    typical = sizes[ordered[bisect_left(totals, totals[-1] // 2)]]
    smallest = ordered[: bisect_left(totals, totals[-1] // MINOR_RATIO)]
    return {prefix for prefix in smallest if sizes[prefix] * MINOR_RATIO < typical}


class _Output:
    """An unfinished table. It buffers entries, so that small extents share a system call."""

    def __init__(self, number: int, writer: TableWriter) -> None:
        self.number = number
        self.writer = writer
        self.extents: list[Extent] = []
        self.size = 0
        self._written = 0
        self._keys: list[bytes] = []
        self._values: list[Any] = []

    def add(self, keys: list[bytes], values: list[Any], *, continues: bool) -> None:
        size = entries_size(keys, values)
        lower, before = keys[0], 0
        if self.extents and (continues or len(self.extents) > INDEX_MAX):
            lower, _, before = self.extents.pop()
        self.extents.append((lower, successor(keys[-1]), before + size))
        self.size += size
        self._keys += keys
        self._values += values
        if len(self._keys) >= CHUNK_KEYS or self.size - self._written >= WRITE_BYTES:
            self.drain()

    def drain(self) -> None:
        if self._keys:
            self.writer.extend(EntryChunk(self._keys, self._values))
            self._keys, self._values, self._written = [], [], self.size


class TieredBuilder:
    """A `Builder` for tiered trees. Not thread-safe; ends with `finish` or `abandon`."""

    def __init__(
        self,
        options: Options,
        layout: Layout,
        new_path: Callable[[], tuple[int, str]],
        tick: Callable[[int], None],
    ) -> None:
        """See `TableBuilder` for ``new_path`` and ``tick``."""
        assert options.key_partitioner is not None
        self._partitioner = options.key_partitioner
        is_real = type(options.file_system) is RealFileSystem
        self._file_system = WritebackFileSystem() if is_real else options.file_system
        self._options = options
        self._layout = layout
        self._new_path = new_path
        self._tick = tick
        self._minor = minor_partitions(layout.sizes)
        self._outputs: dict[_Stream, _Output] = {}
        self._classes: dict[Lifetime, int] = {}
        self._finished: dict[str, TableMeta] = {}  # by path
        self._prefix: bytes | None = None
        self._stream: _Stream = 0, _MAIN
        self._split_bytes = 0  # a table of this size ends before the current extent
        self._extent_limit = b""  # the key at which the current extent must end
        self._extent_open = False  # the current extent has entries

    def add(self, keys: list[bytes], values: list[Any]) -> None:
        """See `TableBuilder.add`."""
        for begin, end in partitions(keys, self._partitioner):
            prefix = self._partitioner(keys[begin])
            while begin < end:
                if prefix != self._prefix or keys[begin] >= self._extent_limit:
                    self._begin_extent(prefix, keys[begin])
                split = bisect_left(keys, self._extent_limit, begin, end)
                self._append(keys[begin:split], values[begin:split])
                begin = split
            self._tick(0)

    def _begin_extent(self, prefix: bytes, key: bytes) -> None:
        is_update, self._extent_limit = self._layout.others.region(key)
        lifetime = self._layout.lifetimes.of_partition(prefix)
        index = self._classes.setdefault(lifetime, min(len(self._classes), _CLASSES_MAX - 1))
        self._stream = index, _UPDATES if is_update else _MINOR if prefix in self._minor else _MAIN
        is_merge = self._layout.tables_max is not None
        separates = is_merge and lifetime.is_compacted and prefix != self._prefix
        self._split_bytes = self._options.table_bytes // (COMPACTED_TABLE_RATIO if separates else 2)
        self._prefix, self._extent_open = prefix, False

    def _append(self, keys: list[bytes], values: list[Any]) -> None:
        stream = self._stream
        if stream[1] != _UPDATES and not all(values):
            keys = [key for key, value in zip(keys, values, strict=True) if value is not None]
            values = [value for value in values if value is not None]
            if not keys:
                return
        limit = self._options.table_bytes if self._extent_open else self._split_bytes
        tables_max = self._layout.tables_max
        may_split = tables_max is None or len(self._finished) + STREAMS_MAX < tables_max
        if may_split and stream in self._outputs and self._outputs[stream].size >= limit:
            self._finish_file(stream)
        if stream not in self._outputs:
            number, path = self._new_path()
            writer = TableWriter(self._file_system, path, self._options, self._tick)
            self._outputs[stream] = _Output(number, writer)
        self._outputs[stream].add(keys, values, continues=self._extent_open)
        self._extent_open = True

    def _finish_file(self, stream: _Stream) -> None:
        output = self._outputs[stream]
        output.drain()
        table = output.writer.finish(output.number, self._layout.clean)
        extents = Extents.of(output.extents, self._layout.tier)
        self._finished[output.writer.path] = replace(table, extents=extents)
        del self._outputs[stream]

    def finish(self) -> list[TableMeta]:
        """See `TableBuilder.finish`."""
        for stream in list(self._outputs):
            self._finish_file(stream)
        return list(self._finished.values())

    def abandon(self) -> None:
        """See `TableBuilder.abandon`."""
        for output in self._outputs.values():
            output.writer.abandon()
        for path in self._finished:
            with contextlib.suppress(OSError):
                self._file_system.unlink(path)
        self._outputs, self._finished = {}, {}
