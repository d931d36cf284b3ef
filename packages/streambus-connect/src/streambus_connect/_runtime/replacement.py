"""Lets a snapshot replace the rows that its topic has written to a table.

Rules:
    1. A sink applies nothing of a repeated snapshot until that is complete in the topic.
    2. It then removes the outdated rows, and continues at the snapshot's start. Earlier changes
       are skipped, so a snapshot also repairs missing history and passes invalid records.
    3. It removes only rows that the topic's records name, unless the table is declared exclusive.
    4. It reports the remaining rows that the snapshot lacks, and a snapshot that it cannot follow.

The positions move last, so a crash or a restored destination repeats all steps.
"""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, Any, Literal

from streambus_client import TopicPartition
from streambus_connect._failure_points import failure_points
from streambus_connect._plugin import Position
from streambus_connect._rows.changes import is_envelope
from streambus_connect._rows.history import History
from streambus_connect._rows.reader import RowReader, origins_of
from streambus_connect._runtime.cluster import retained_offsets
from streambus_connect._runtime.compaction import is_compacted
from streambus_connect._runtime.positions import select, verified_offsets
from streambus_connect._runtime.replays import without_foreign_replays
from streambus_connect.errors import InvalidRecordError

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator, Mapping

    from streambus_client import RecordColumns
    from streambus_connect._plugin import Positions
    from streambus_connect._rows.tables import TableSink
    from streambus_connect._runtime.coverage import Coverage, Entry, Missed
    from streambus_connect._runtime.destination import Destination
    from streambus_connect._runtime.markers import Marker
    from streambus_connect._runtime.task import Task

_EXTRA_RECORDS_MIN = 100_000
"""A scan follows the topic's end for as many records as it has read, and at least this many.

A scan that the source outruns may thus miss a compacted row, and report it as a surplus.
"""


def _has_reached(position: Position, start: int) -> bool:
    """Whether a position is from after a replacement, which stores the start without a fingerprint.

    A destination that was restored to just before the replacement has the same offset.
    """
    return verified_offsets(position).start >= start


def next_step(
    marker: Marker,
    positions: Positions,
    entries: Mapping[TopicPartition, Entry],
    *,
    can_replace: bool,
) -> Literal["continue", "wait", "replace", "report"]:
    """Decide what a sink at these positions does about its topic's last snapshot. Pure."""
    if not (marker.is_repeat or any(marker.starts)):
        return "continue"
    # A position may have passed the start only over transaction markers.
    has_passed = any(
        verified_offsets(each).start + bool(each.fingerprint) > marker.start(where)
        for where, each in positions.items()
    )
    is_known = any(entries[each].snapshot_ms == marker.time_ms for each in positions)
    if is_known and all(
        entries[x].since == marker.start(x) and _has_reached(y, marker.start(x))
        for x, y in positions.items()
    ):
        return "continue"
    if can_replace and not has_passed and marker.phase != "abandoned":
        return "wait" if marker.phase == "copying" else "replace"
    has_older_rows = any((entries[each].start or 0) < marker.start(each) for each in positions)
    is_repeat = marker.is_repeat or can_replace  # older records of an unshared topic are its own
    return "report" if is_repeat and has_older_rows and not is_known else "continue"


class Replacement:
    """Rules 2 to 4 for one complete snapshot."""

    def __init__(self, task: Task, sink: TableSink, marker: Marker, positions: Positions) -> None:
        self._task, self._sink, self._marker, self._positions = task, sink, marker, positions
        self._reader = RowReader(task.admin)

    def steps(self, destination: Destination, coverage: Coverage) -> Generator[None]:
        """Do the work, and yield often so that other topics continue."""
        marker, sink, positions = self._marker, self._sink, self._positions
        starts = {where: marker.start(where) for where in positions}
        retained, facts = retained_offsets(self._task.admin, marker.topic), sink.facts(marker.topic)
        if marker.definition:  # a row that was removed for lacking such a value would lose it
            facts = facts._replace(unique=set(facts.unique) - marker.definition.withheld_names)
        entries = {where: coverage.entries[where] for where in positions}
        firsts = {where: each.since or 0 for where, each in entries.items()}
        if not all(_has_reached(positions[where], first) for where, first in firsts.items()):
            firsts = {}  # the destination was restored
        ranges = {x: range(max(firsts.get(x, 0), y.start), y.stop) for x, y in retained.items()}
        if not facts.row_count:  # only the skipped records need a look
            ranges = {x: range(y.start, marker.start(x)) for x, y in ranges.items()}
        cluster = self._task.cluster
        may_be_compacted = is_compacted(self._task.admin, marker.topic) is not False
        if may_be_compacted and facts.row_count:
            batches = cluster.read_compacted(ranges, extra_records_min=_EXTRA_RECORDS_MIN)
        else:
            batches = cluster.read(ranges)
        is_moved = any(each.is_moved for each in entries.values())
        compacted = self._task.admin.compaction_offsets(positions)
        with closing(History(facts)) as history, closing(batches):
            is_whole = all(y.start <= marker.start(x) <= y.stop for x, y in retained.items())
            if not (is_whole and (yield from self._scan(history, batches, is_moved=is_moved))):
                coverage.on_snapshot_missed(positions, marker.time_ms)
                return
            missed: Missed | None = None
            if facts.row_count:
                destination.write([], positions)  # only stored positions fence a former owner
                missed = yield from self._remove(history)
        has_doubt = is_moved or any(
            x.keeps_rows or x.missed not in (None, "others") for x in entries.values()
        )
        has_expired = any(each.start > firsts.get(where, 0) for where, each in retained.items())
        if (
            missed
            and not has_doubt
            and all(marker.only_updates(x.snapshot_ms) for x in entries.values())
        ):
            missed = "others"  # the sink has applied every delete, so expired records hide none
        elif missed and (has_doubt or has_expired or may_be_compacted):
            missed = "rows"
        if sink.follows_migrations and marker.topic in sink.definitions:
            stored = {x: destination.stored[x] for x in positions if x in destination.stored}
            with failure_points("migrate"):
                sink.migrate(marker.topic, stored, is_replaced=not missed)
        destination.write([], {where: Position(offset) for where, offset in starts.items()})
        coverage.on_replaced(starts, compacted, marker.time_ms, missed)

    def _decoded(self, batch: RecordColumns) -> Iterator[tuple[int, Any, Any]]:
        """The offset, key and value of each record that the sink could have written."""
        batches = without_foreign_replays([batch], self._task.connector.group)
        while True:
            origins = origins_of(batches)
            try:
                keys, values = self._reader.keys(batches), self._reader.values(batches)
            except InvalidRecordError as error:
                batches = select(batches, [each not in error.records for each in origins])
            else:
                return zip((each[2] for each in origins), keys, values, strict=True)

    def _scan(
        self, history: History, batches: Iterator[RecordColumns], *, is_moved: bool
    ) -> Generator[None, None, bool]:
        """Fill the history. Return whether the marker describes all records before its start."""
        for batch in batches:
            where = TopicPartition(batch.topic, batch.partition)
            start, position = self._marker.start(where), self._positions.get(where, Position(0))
            for offset, given, value in self._decoded(batch):
                envelope, key = value if is_envelope(value) else {}, _object(given)
                before, after = _object(envelope.get("before")), _object(envelope.get("after"))
                if offset >= start:
                    if after is not None:
                        history.add_new(key, after)
                    continue
                if envelope and not self._is_described(envelope):
                    return False
                is_applied = offset < position.offset and not is_moved
                if value is None or envelope.get("op") == "d" or (before and not key):
                    history.delete_old(where.partition, key, before or {}, is_applied=is_applied)
                if after is not None:
                    history.add_old(where.partition, key, after, is_applied=is_applied)
            yield
        return True

    def _is_described(self, envelope: dict[str, Any]) -> bool:
        """Another table may share the topic, or the topic may be newer than the marker."""
        source, time_ms = _object(envelope.get("source")) or {}, envelope.get("ts_ms")
        is_older = isinstance(time_ms, int) and time_ms <= self._marker.time_ms
        return is_older and tuple(map(source.get, self._marker.table._fields)) == self._marker.table

    def _remove(self, history: History) -> Generator[None, None, Missed | None]:
        """Return ``rows`` or ``others`` if the table keeps rows that the snapshot lacks."""
        sink, topic, has_found_all = self._sink, self._marker.topic, True
        for are_keys, is_applied, rows in history.outdated(sink.rows_max):
            with failure_points("remove rows"):
                count = sink.remove(topic, rows, self._positions, are_keys=are_keys)
            has_found_all &= count is not None and (count >= len(rows) or not is_applied)
            yield
        facts = sink.facts(topic)
        surplus = facts.row_count
        for chunk in history.current(sink.rows_max) if surplus else ():
            surplus -= sink.count(topic, chunk.rows)
            yield
        if surplus <= 0:
            return None
        if facts.is_exclusive:
            with failure_points("remove rows"):
                sink.clear(topic, self._positions)
            return None
        return "others" if has_found_all else "rows"


def _object(value: Any) -> dict[str, Any] | None:
    return value if isinstance(value, dict) else None
