"""Splits an ascending stream of entries into table files.

A file ends when it has reached `table_bytes`. It also ends between two partitions, if either is
large enough for its own file (`partition_bytes`). Splits fall between two keys, and a key has one
version only: no key is ever in two files.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import TYPE_CHECKING, Any, Protocol

from streambus_storage._sstable.writer import EntryChunk, TableWriter

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from streambus_storage._env.filesystem import FileSystem
    from streambus_storage._manifest.version import TableMeta
    from streambus_storage._options import KeyPartitioner, Options

CHUNK_KEYS = 1024
"""Number of keys passed to a table writer per call, which takes a few hundred microseconds."""


def partitions(keys: list[bytes], partitioner: KeyPartitioner) -> Iterator[tuple[int, int]]:
    """Yield (begin, end) of each run of keys of one partition.

    Cost: O(log n) calls of the partitioner for each run.
    """
    begin = 0
    while begin < len(keys):
        prefix = partitioner(keys[begin])
        if partitioner(keys[-1]) == prefix:
            end = len(keys)
        else:
            end = bisect_right(keys, prefix, begin, key=partitioner)
        yield begin, end
        begin = end


def entries_size(keys: list[bytes], values: list[Any]) -> int:
    """Return the size of keys and values."""
    return sum(map(len, keys)) + sum(map(len, filter(None, values)))


class Builder(Protocol):
    """Turns an ascending stream of entries into tables."""

    def add(self, keys: list[bytes], values: list[Any]) -> None:
        """See `TableBuilder.add`."""

    def finish(self) -> list[TableMeta]:
        """See `TableBuilder.finish`."""

    def abandon(self) -> None:
        """See `TableBuilder.abandon`."""


class TableBuilder:
    """Builds tables from slices. Not thread-safe; ends with `finish` or `abandon`.

    Attributes:
        tables: The completed tables.
    """

    def __init__(
        self,
        file_system: FileSystem,
        options: Options,
        new_path: Callable[[], tuple[int, str]],
        clean: int,
        tick: Callable[[int], None],
    ) -> None:
        """Initialize the builder; the first file is created on demand.

        Args:
            file_system: The file system.
            options: Sizes and partitioner.
            new_path: Returns number and path for the next table.
            clean: The value of `TableMeta.clean` for the new tables.
            tick: Called after each little piece of work with the bytes written.
        """
        self.tables: list[TableMeta] = []
        self._file_system = file_system
        self._options = options
        self._new_path = new_path
        self._applied_sequence = clean
        self._tick = tick
        self._writer: TableWriter | None = None
        self._number = 0
        self._prefix: bytes | None = None
        self._partition_bytes = 0
        self._file_bytes = 0
        self._finished_paths: list[str] = []

    def add(self, keys: list[bytes], values: list[Any]) -> None:
        """Append one or more entries that sort after all earlier keys; see `TableWriter.extend`.

        Raises:
            OSError: Writing failed; call `abandon`.
        """
        partitioner = self._options.key_partitioner
        if partitioner is None:
            self._add_chunks(keys, values)
            return
        for begin, end in partitions(keys, partitioner):
            run_keys, run_values = keys[begin:end], values[begin:end]
            prefix = partitioner(run_keys[0])
            if prefix != self._prefix:
                bytes_min = self._options.partition_bytes
                if (
                    self._partition_bytes >= bytes_min
                    or entries_size(run_keys, run_values) >= bytes_min
                ):
                    self._finish_file()
                self._prefix = prefix
                self._partition_bytes = 0
            self._add_chunks(run_keys, run_values)

    def _add_chunks(self, keys: list[bytes], values: list[Any]) -> None:
        for begin in range(0, len(keys), CHUNK_KEYS):
            chunk = EntryChunk(keys[begin : begin + CHUNK_KEYS], values[begin : begin + CHUNK_KEYS])
            size = chunk.size_bytes
            if size > self._options.table_bytes and len(chunk.keys) > 1:
                middle = len(chunk.keys) // 2
                self._add_chunks(chunk.keys[:middle], chunk.values[:middle])
                self._add_chunks(chunk.keys[middle:], chunk.values[middle:])
                continue
            if self._file_bytes and self._file_bytes + size > self._options.table_bytes:
                self._finish_file()
            if self._writer is None:
                self._number, path = self._new_path()
                self._writer = TableWriter(self._file_system, path, self._options, self._tick)
            self._writer.extend(chunk)
            self._file_bytes += size
            self._partition_bytes += size

    def _finish_file(self) -> None:
        if self._writer is not None:
            self.tables.append(self._writer.finish(self._number, self._applied_sequence))
            self._finished_paths.append(self._writer.path)
            self._writer = None
            self._file_bytes = 0
            self._partition_bytes = 0

    def finish(self) -> list[TableMeta]:
        """Finish the last file; return all tables. The directory is not synced yet.

        Raises:
            OSError: Writing or syncing failed; call `abandon`.
        """
        self._finish_file()
        return self.tables

    def abandon(self) -> None:
        """Remove all files built so far. The next open removes any that remain."""
        if self._writer is not None:
            self._writer.abandon()
            self._writer = None
        for path in self._finished_paths:
            try:
                self._file_system.unlink(path)
            except OSError:
                continue
        self._finished_paths = []
