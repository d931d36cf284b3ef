"""Reading a log's segments after a shutdown or crash, and classifying any damage.

The outcomes, worst first:

- *Corruption*: synced data is corrupt. ``LogDamagedError`` names file and offset. Nothing is
  changed on the disk, so the files can still be backed up or inspected.
- *Torn tail*: a power cut left the last writes incomplete. Recovery truncates and reports these
  writes, which were never acknowledged.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from streambus_raft._model.hard_state import HardState
from streambus_raft._storage.log_index import LogIndex, RecordLocation
from streambus_raft._storage.log_records import (
    CheckpointRecord,
    CompactRecord,
    EntriesRecord,
    HardStateRecord,
    RecordError,
    ResetRecord,
    decode_log_record,
)
from streambus_raft._storage.segment import Record, framed_bytes, scan_segment
from streambus_raft._types import Term
from streambus_raft.errors import LogDamagedError, StorageError

if TYPE_CHECKING:
    from streambus_raft._storage.filesystem import FileSystem

_SEGMENT_NAME: Final = re.compile(r"log-(\d{20})\.seg")


class TornTail(NamedTuple):
    """An incomplete write left by a crash, and truncated during recovery."""

    path: str
    offset: int
    size_bytes: int
    problem: str


class RecoveredLog(NamedTuple):
    """The content of the segments.

    Attributes:
        hard_state: The last hard state.
        log: The entries.
        segments: The numbers of the valid segments, ascending; empty for a new log.
        position: The end of the last segment.
        torn: The torn tail that was truncated, or None.
        leftovers: Segments that a compaction had removed, and that reappeared after a crash.
    """

    hard_state: HardState
    log: LogIndex
    segments: list[int]
    position: int
    torn: TornTail | None
    leftovers: list[int]


def segment_name(number: int) -> str:
    """The file name of a segment."""
    return f"log-{number:020}.seg"


def recover_log(files: FileSystem, directory: str) -> RecoveredLog:
    """Read all segments. Cost: linear in the bytes of the log.

    The only changes on disk are truncating a torn tail, and removing a last segment that has no
    first record.

    Raises:
        LogDamagedError: synced data is corrupt.
        OSError: the disk failed.
    """
    matches = map(_SEGMENT_NAME.fullmatch, files.list_directory(directory))
    numbers = sorted(int(match[1]) for match in matches if match)
    leftovers = _segments_before_gap(numbers)
    numbers = numbers[len(leftovers) :]
    replay = _Replay(directory)
    torn: TornTail | None = None
    position = predecessor_bytes = 0
    for number in list(numbers):
        path = f"{directory}/{segment_name(number)}"
        data = files.read(path)
        scan = scan_segment(data, number)
        last = number == numbers[-1]
        if scan.end < scan.size or scan.end == 0:
            if scan.damaged or not last:
                raise LogDamagedError(path, scan.end, scan.problem)
            torn = TornTail(path, scan.end, scan.size - scan.end, scan.problem)
        if last and not scan.records:  # its first record was never synced, so it holds nothing
            torn = torn or TornTail(path, 0, scan.size, "the segment has no first record")
            files.unlink(path)
            files.sync_directory(directory)
            numbers.pop()
            break
        if number != numbers[0] and scan.predecessor_bytes != predecessor_bytes:
            lost = f"wrong size: the segment had {scan.predecessor_bytes} bytes when it was closed"
            before = f"{directory}/{segment_name(number - 1)}"
            raise LogDamagedError(before, predecessor_bytes, lost)
        if torn is not None:
            files.truncate(path, scan.end)
        replay.apply_segment(number, scan.records)
        position = predecessor_bytes = scan.end
    index = replay.finish()
    return RecoveredLog(replay.hard_state, index, numbers, position, torn, leftovers)


def _segments_before_gap(numbers: list[int]) -> list[int]:
    """Return the segments before the last gap in the numbering."""
    for at in range(len(numbers) - 1, 0, -1):
        if numbers[at - 1] != numbers[at] - 1:
            return numbers[:at]
    return []


class _Replay:
    """Applies records in order."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._path = ""
        self.hard_state = HardState()
        self._index: LogIndex | None = None
        self._last_missing_index = 0
        """The last index that was in deleted segments; a later compaction record must cover it."""

    def apply_segment(self, number: int, records: list[Record]) -> None:
        self._path = f"{self._directory}/{segment_name(number)}"
        for position, body in records:
            try:
                record = decode_log_record(body)
                if self._index is None and not isinstance(record, CheckpointRecord):
                    raise RecordError("the segment does not begin with a checkpoint")
                self._apply(record, RecordLocation(0, number, position, framed_bytes(len(body))))
            except (RecordError, StorageError) as exc:
                raise LogDamagedError(self._path, position, str(exc)) from exc

    def _apply(self, record: object, location: RecordLocation) -> None:
        if isinstance(record, CheckpointRecord):
            self._apply_checkpoint(record)
            return
        assert self._index is not None
        if isinstance(record, EntriesRecord):
            first = record.entries[0].index
            self._last_missing_index = min(self._last_missing_index, first - 1)
            self._index.append(record.entries, location._replace(first=first))
        elif isinstance(record, HardStateRecord):
            self.hard_state = record.state
        elif isinstance(record, ResetRecord):
            self._index = LogIndex(record.index, record.term)
            self._last_missing_index = 0
        elif isinstance(record, CompactRecord):
            if record.index > self._index.last_index:
                raise RecordError(f"the log is compacted to {record.index}, after its end")
            self._index.compact(max(record.index, self._index.start_index))
            if self._index.start_term != record.term and record.index > self._last_missing_index:
                raise RecordError(f"the term at {record.index} is not {record.term}")
            self._index.start_term = record.term

    def _apply_checkpoint(self, record: CheckpointRecord) -> None:
        if self._index is None:
            self.hard_state = record.state
            self._index = LogIndex(record.start_index, record.start_term)
            if record.last_index > record.start_index:
                self._index.skip(record.last_index, record.last_term)
                self._last_missing_index = record.last_index
        found = (self.hard_state, self._index.last_index, self._index.last_term)
        if found != (record.state, record.last_index, record.last_term):
            raise RecordError(f"the segment does not continue the previous segment: {found}")

    def finish(self) -> LogIndex:
        index = self._index or LogIndex(0, Term(0))
        if self._last_missing_index > index.start_index:
            missing = (
                f"the entries {index.start_index + 1} to {self._last_missing_index} are missing"
            )
            raise LogDamagedError(self._directory, 0, missing)
        return index
