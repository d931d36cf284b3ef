"""Keeps a sink's own replayed dead letters from overwriting newer rows.

A replay is appended to its topic, after the later changes of its row. The sink therefore reads the
topic from the original record on, and applies the replay only if the row has not changed since.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Literal

from streambus_client import RecordColumns, Timestamp, TopicPartition
from streambus_connect._rows.changes import key_of, to_json
from streambus_connect._rows.reader import RowReader
from streambus_connect._rows.tables import TableSink
from streambus_connect._runtime.replays import is_foreign_replay, original_timestamp_ms
from streambus_connect.errors import InvalidRecordError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from streambus_client import Record
    from streambus_connect._plugin import Sink
    from streambus_connect._rows.changes import Change
    from streambus_connect._runtime.coverage import Entry
    from streambus_connect._runtime.order import Stamp
    from streambus_connect._runtime.task import Task

Verdict = Literal["current", "superseded", "partly", "unknown"]
_LATER_MAX = 100
"""How many later changes of a row are kept. With fewer, a replay is at worst refused."""


def _identity(record: Record) -> tuple[int, int, int]:
    """What a replay shares with its original."""
    original_ms = original_timestamp_ms(record)
    time_ms = record.timestamp_ms if original_ms is None else original_ms
    return record.partition, time_ms, hash(record.value)


def _batch(record: Record) -> RecordColumns:
    place = record.topic, record.partition, [record.offset], [_identity(record)[1]]
    return RecordColumns(*place, [record.key], [record.value], [record.headers])


class _Replay:
    """A replay, and the later changes of its row. A change's fields are None for a delete. Pure."""

    def __init__(self, record: Record, stamp: Stamp, fields: set[str] | None) -> None:
        self.record, self._stamp, self._fields = record, stamp, fields
        self._identity = _identity(record)
        self._original: int | None = None
        self._later: dict[tuple[int, int, int], set[str] | None] = {}

    def see(self, other: Record, stamp: Stamp, fields: set[str] | None) -> None:
        """Take the next record of the row. Each partition's records arrive in order."""
        identity, is_replay = _identity(other), original_timestamp_ms(other) is not None
        is_beside = other.partition == self.record.partition
        if is_beside and other.offset >= self.record.offset:
            if is_replay:  # it has failed too, and follows in its turn
                self._later.pop(identity, None)
        elif identity == self._identity:
            if not is_replay:
                self._original = other.offset
                self._later = {x: y for x, y in self._later.items() if x[0] != other.partition}
        elif (is_beside and not is_replay) or self._stamp < stamp:
            self._later[identity] = fields
            if len(self._later) > _LATER_MAX:
                del self._later[next(iter(self._later))]

    def verdict(self, since: int) -> Verdict:
        """``since`` is the start of the last snapshot that has replaced the table's rows."""
        later = list(self._later.values())
        if None in later or (self._original is not None and self._original < since):
            return "superseded"
        if later:
            is_left = self._fields and self._fields.difference(*filter(None, later))
            return "partly" if is_left else "superseded"
        return "unknown" if self._original is None else "current"


class ReplayJudge:
    """Compares the replays of one topic with its other records."""

    def __init__(
        self, task: Task, sink: Sink, stamps_of: Callable[[RecordColumns], list[Stamp]]
    ) -> None:
        self._task, self._sink, self._stamps_of = task, sink, stamps_of
        self._reader = RowReader(task.admin)
        self._key: list[str] = []  # identifies rows if their records have no key

    def _change(self, record: Record) -> Change | None:
        with suppress(InvalidRecordError, IndexError):
            envelopes = self._sink.record_order == "source"
            return self._reader.changes([_batch(record)], envelopes=envelopes)[0]
        return None

    def _row_of(self, record: Record) -> bytes | None:
        if self._key and (change := self._change(record)):
            with suppress(ValueError):
                return to_json(key_of(change, self._key))
        return record.key

    def _facts(self, record: Record) -> tuple[Stamp, set[str] | None] | None:
        """None for a record that a table cannot have received. A plugin may have other formats."""
        if not (change := self._change(record)) and isinstance(self._sink, TableSink):
            return None
        fields = set(change.row) if change and change.row is not None else None
        return self._stamps_of(_batch(record))[0], fields

    def verdicts(
        self, records: list[Record], entries: Mapping[TopicPartition, Entry]
    ) -> Iterator[tuple[Record, Verdict]]:
        """Judge replays. Cost: reads the topic from the oldest original's time on."""
        task, topic = self._task, records[0].topic
        if isinstance(self._sink, TableSink) and not all(each.key for each in records):
            self._key = list(self._sink.facts(topic).key)
        by_row: dict[object, list[_Replay]] = {}
        for each in records:
            if facts := self._facts(each):
                row = self._row_of(each) or _identity(each)
                by_row.setdefault(row, []).append(_Replay(each, *facts))
        time = Timestamp(min(_identity(each)[1] for each in records))
        ranges = {
            TopicPartition(topic, each.partition): range(each.at_time or each.earliest, each.latest)
            for each in task.admin.offsets(topic, time=time)
        }
        for batch in task.cluster.read(ranges):
            task.on_progress(0)
            for other in batch.records():
                replays = by_row.get(self._row_of(other) or _identity(other), [])
                is_wanted = replays and not is_foreign_replay(other, task.connector.group)
                if is_wanted and (facts := self._facts(other)):
                    for replay in replays:
                        replay.see(other, *facts)
        for replay in (each for replays in by_row.values() for each in replays):
            since = entries[TopicPartition(topic, replay.record.partition)].since
            yield replay.record, replay.verdict(since or 0)
