"""Verification: every block of every table is read, checked, and compared with its index."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from streambus_storage._sstable.data_block import RawValue
from streambus_storage.errors import CorruptionError, FormatVersionError, StorageIOError

if TYPE_CHECKING:
    from streambus_storage._engine.store import Store
    from streambus_storage._sstable.reader import Table


class Problem(NamedTuple):
    """A corrupt region found by verification.

    Attributes:
        path: The file.
        offset: The byte offset in the file.
        reason: A description of the corruption.
    """

    path: str
    offset: int
    reason: str


@dataclass(slots=True)
class VerifyReport:
    """The result of a verification. Truthy when nothing is wrong.

    Attributes:
        tables: Tables read.
        blocks: Data blocks read.
        entries: Entries read.
        bytes: Size of the files.
        problems: Corrupt regions, at most one for each table.
    """

    tables: int = 0
    blocks: int = 0
    entries: int = 0
    bytes: int = 0
    problems: list[Problem] = field(default_factory=list)

    def __bool__(self) -> bool:
        return not self.problems


def verify_store(store: Store) -> VerifyReport:
    """See `LSMTree.verify`."""
    report = VerifyReport()
    for table in store.current_state().tables.by_number.values():
        store.check_open()
        report.tables += 1
        report.bytes += table.meta.total_bytes
        try:
            verify_table(table, report)
        except (CorruptionError, FormatVersionError, StorageIOError) as exc:
            offset = exc.offset if isinstance(exc, CorruptionError) else 0
            reason = exc.reason if isinstance(exc, CorruptionError) else str(exc)
            report.problems.append(Problem(exc.path, offset, reason))
    return report


def verify_table(table: Table, report: VerifyReport) -> None:
    """Read and verify one table from disk, bypassing the cache.

    Raises:
        CorruptionError: A block is corrupt, out of order, or inconsistent with the index or the
            manifest.
        StorageIOError: The file cannot be read.
    """
    table.verify_metadata()
    index = table.index()
    bloom = table.filter()
    previous_key: bytes | None = None
    entries = tombstones = 0
    for number, offset in enumerate(index.offsets):
        block, _ = table.read_block(number)
        report.blocks += 1
        report.entries += len(block.keys)
        entries += len(block.keys)
        tombstones += block.values.count(None)
        for key in block.keys:
            if previous_key is not None and key <= previous_key:
                raise CorruptionError(table.path, offset, f"key {key!r} is out of order")
            if bloom is not None and not bloom.may_contain(key):
                raise CorruptionError(table.path, offset, f"the Bloom filter is missing {key!r}")
            previous_key = key
        for value in block.values:
            if type(value) is RawValue:
                table.read_raw(value)
        if number == 0 and block.keys[0] != table.meta.lower:
            raise CorruptionError(table.path, offset, "the first key does not match the manifest")
    if (entries, tombstones) != (table.meta.entries, table.meta.tombstones):
        raise CorruptionError(table.path, 0, "the number of entries does not match the manifest")
