"""Remembers which part of each partition an exactly-once sink has written, and reports the rest.

A destination without a position may be new, or restored to a time before its first record. The
sink's checkpoint topic tells the two apart. Without the grants for that topic, the sink knows only
what its current attempt has seen.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Literal

import msgspec
from msgspec.structs import replace

from streambus_client.errors import NotAllowedError, TopicIsImportingError, TopicNotFoundError
from streambus_client.runtime.denials import reraise_refused_login, suppress_denial
from streambus_connect._failure_points import failure_points
from streambus_connect._plugin import TableState
from streambus_connect._runtime.checkpoints import checkpoint_topic
from streambus_connect._runtime.cluster import ensure_topic, retained_offsets
from streambus_connect.errors import FatalError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

    from streambus_client import Producer, TopicPartition
    from streambus_connect._runtime.task import Task

Missed = Literal[
    "history", "compacted", "tombstones", "position", "snapshot", "truncate", "rows", "others"
]
_SURPLUS = (
    "if the table has no other writer, set exclusive = true and run `{reset} --to earliest`;"
    " to keep the rows, run `{reset} --accept-gap`"
)
_MISSED = {
    "snapshot": (
        "a snapshot of {topic} could not replace its earlier rows, so deleted rows may remain",
        "{snapshot}, or remove the rows yourself and run `{reset} --accept-gap`",
    ),
    "truncate": (
        "the copy of {topic} keeps rows that were truncated or detached in the source",
        "{snapshot}, or keep the rows with `{reset} --accept-gap`",
    ),
    "kept": (
        "the copy of {topic} keeps any rows that were truncated or detached in the source",
        "to remove them, {snapshot}; to hide this state, run `{reset} --accept-gap`",
    ),
    "rows": ("the copy of {topic} has rows that its last snapshot lacks", _SURPLUS),
    "others": ("the copy of {topic} also has rows that the topic has not written", _SURPLUS),
    "history": (
        "the first changes of {topic} were deleted before the sink began",
        "if the copy lacks rows, {snapshot}; if this state remains, run `{reset} --accept-gap`",
    ),
    "compacted": (
        (
            "compaction may have removed TOAST values from {topic} before the sink read them, which"
            " REPLICA IDENTITY FULL prevents"
        ),
        "{snapshot}; if this state remains, run `{reset} --accept-gap`",
    ),
    "tombstones": (
        "tombstones of {topic} may have expired unread, so deleted rows may remain",
        (
            "if the table has no other writer, restart the sink with exclusive = true, and"
            " {snapshot}; otherwise remove the deleted rows yourself and run `{reset} --accept-gap`"
        ),
    ),
    "position": (
        "the destination has lost its position in {topic}, so it may lack earlier records",
        (
            "if the topic still has all records, remove their rows and run `{reset} --to earliest`;"
            " otherwise keep the rows with `{reset} --accept-gap`"
        ),
    ),
    "values": (
        "rows of {topic} are missing, because their changes omit unchanged TOAST values",
        (
            "{snapshot}, unless a snapshot is running. A compacted topic also needs"
            " REPLICA IDENTITY FULL"
        ),
    ),
}


class Entry(msgspec.Struct, frozen=True, kw_only=True):
    """What the checkpoint topic holds for a partition.

    Attributes:
        start: The offset at which the sink began; None if unknown.
        is_written: Whether the destination has had a position since the last reset.
        missed: Why the destination may lack records before its position.
        keeps_rows: Whether the destination may keep rows on purpose, as of a dropped partition.
        absent: In partition 0, the digests of the keys whose rows the sink could not create.
        snapshot_ms: The time of the last snapshot that the sink has followed or reported.
        since: The start of the last snapshot that has replaced the earlier rows.
        is_moved: Whether a reset since then may have skipped records.
        compacted_until: A record before this offset may have replaced an unread record.
        tombstones_from: The destination needs no earlier tombstone: compaction had removed its
            row before the sink read that, or an operator has accepted its loss.
        marker_topic: In partition 0, the topic in which the sink has last read the markers.
    """

    version: Literal[1] = 1
    start: int | None = None
    is_written: bool = False
    missed: Missed | None = None
    keeps_rows: bool = False
    absent: frozenset[int] = frozenset()
    snapshot_ms: int = 0
    since: int | None = None
    is_moved: bool = False
    compacted_until: int = 0
    tombstones_from: int = 0
    marker_topic: str | None = None


def resume(
    entry: Entry | None, offset: int, earliest: int, *, needs_history: bool, can_replay: bool
) -> tuple[Entry, int]:
    """Decide where to read a partition for which the destination has no position. Pure.

    Args:
        entry: What the sink has stored about the partition.
        offset: Where a new sink would begin.
        earliest: The partition's first retained offset.
        needs_history: Whether the destination is a copy that depends on all records.
        can_replay: Whether the destination has surely lost the records along with the position.
    """
    if entry is None:
        is_late = needs_history and offset == earliest > 0
        return Entry(start=offset, missed="history" if is_late else None), offset
    if not entry.is_written or offset <= (entry.start or 0):
        return replace(entry, start=offset), offset
    if not can_replay or entry.start is None:
        return replace(entry, missed="position"), offset
    if entry.start < earliest:
        return replace(entry, missed="history"), earliest
    return entry, entry.start


def _key(where: TopicPartition) -> bytes:
    return f"coverage/{where.topic}/{where.partition}".encode()


class Coverage:
    """The entries of the partitions that a task writes.

    Attributes:
        is_durable: False once the sink has lacked the grants to store an entry.
        snapshot_remedy: Tells how to request a topic's snapshot, if that is known.
        awaits_rows: Tells whether a topic's snapshot may yet deliver its absent rows.
    """

    def __init__(self, task: Task, producer: Producer) -> None:
        self._task, self._producer = task, producer
        self._topic = checkpoint_topic(task.connector.name)
        self.is_durable = True
        self.snapshot_remedy: Callable[[str], str | None] = lambda _: None
        self.awaits_rows: Callable[[str], bool] = lambda _: False
        self.entries: dict[TopicPartition, Entry] = {}

    def load(self, partitions: Collection[TopicPartition]) -> None:
        """Read the entries of newly assigned partitions."""
        task = self._task
        values: dict[bytes | None, bytes | None] = {}
        with suppress_denial(), suppress(TopicNotFoundError):
            for batch in task.cluster.read_compacted(retained_offsets(task.admin, self._topic)):
                values.update(zip(batch.keys, batch.values, strict=True))
        for where in partitions:
            if value := values.get(_key(where)):
                try:
                    self.entries[where] = entry = msgspec.json.decode(value, type=Entry)
                except (msgspec.DecodeError, UnicodeError) as error:
                    problem = f"{self._topic} has an unknown entry for {where} ({error})"
                    remedy = "upgrade, or, to discard what it knows of gaps, delete that topic"
                    raise FatalError(problem, remedy=remedy) from error
                if where.partition == 0:
                    task.context.absent_rows.setdefault(where.topic, entry.absent)
        self.report()

    def release(self, partitions: Iterable[TopicPartition]) -> None:
        """Leave partitions to another task."""
        for where in partitions:
            if self.entries.pop(where, None) and where.partition == 0:
                self._task.context.absent_rows.pop(where.topic, None)
        self.report()

    def store(self, entries: Mapping[TopicPartition, Entry]) -> None:
        """Write those entries that have changed."""
        if not (changed := {x: each for x, each in entries.items() if self.entries.get(x) != each}):
            return
        if self.is_durable:
            values, config = (
                map(msgspec.json.encode, changed.values()),
                {"cleanup_policy": "compact"},
            )
            try:
                ensure_topic(self._task.admin, self._topic, partitions=1, config=config)
                with failure_points("store coverage"):
                    self._producer.submit_many(
                        self._topic, [*values], [*map(_key, changed)]
                    ).result()
            except (NotAllowedError, TopicIsImportingError) as error:
                reraise_refused_login(error)
                self.is_durable = False
        self.entries |= changed
        self.report()

    def on_written(self, partitions: Collection[TopicPartition]) -> None:
        """Note that the destination has these positions, before the group's offsets follow."""
        absent_rows, changed = self._task.context.absent_rows, {}
        for where, entry in self.entries.items():
            absent = entry.absent if where.partition else absent_rows.get(where.topic, entry.absent)
            is_written = entry.is_written or where in partitions
            if (absent, is_written) != (entry.absent, entry.is_written):
                changed[where] = replace(entry, absent=absent, is_written=is_written)
        self.store(changed)

    def on_replaced(
        self,
        starts: Mapping[TopicPartition, int],
        compacted: Mapping[TopicPartition, int],
        snapshot_ms: int,
        missed: Missed | None,
    ) -> None:
        """Note that the sink continues at a snapshot, which has all that it missed before."""
        self._task.context.absent_rows |= {each.topic: frozenset() for each in starts}
        entry = Entry(is_written=True, missed=missed, snapshot_ms=snapshot_ms)
        self.store(
            {
                x: replace(
                    entry,
                    start=self.entries[x].start,
                    marker_topic=self.entries[x].marker_topic,
                    since=starts[x],
                    tombstones_from=compacted[x],
                )
                for x in starts
            }
        )

    def on_snapshot_missed(
        self, partitions: Iterable[TopicPartition], snapshot_ms: int, missed: Missed = "snapshot"
    ) -> None:
        """Note that a snapshot only adds and updates rows."""
        self.store(
            {
                x: replace(self.entries[x], missed=missed, snapshot_ms=snapshot_ms)
                for x in partitions
            }
        )

    def on_rows_kept(self, partitions: Iterable[TopicPartition], snapshot_ms: int) -> None:
        """Note a snapshot that was not meant to remove rows. It ends no other state."""
        self.store(
            {
                x: replace(self.entries[x], keeps_rows=True, snapshot_ms=snapshot_ms)
                for x in partitions
            }
        )

    def accept(self, partitions: Iterable[TopicPartition], *, is_moved: bool) -> None:
        """Accept what partitions have missed, as ``reset`` does."""
        changes: dict[str, object] = {"is_written": False, "missed": None, "absent": frozenset()}
        if is_moved:
            changes |= {"since": None, "is_moved": True}
        entries = {}
        for where, end in self._task.admin.compaction_offsets(partitions, tombstones=True).items():
            entry = self.entries.get(where, Entry())
            first = max(entry.tombstones_from, end)
            entries[where] = replace(entry, tombstones_from=first, keeps_rows=False, **changes)
        self.store(entries)

    def report(self) -> None:
        """Show what the topics have missed in the task's status."""
        self._task.context.set_tables(dict.fromkeys(self._states()))

    def _states(self) -> Iterator[TableState]:
        for (topic, _), entry in self.entries.items():
            kept = "kept" if entry.keeps_rows else None
            for reason in filter(None, (entry.missed or kept, "values" if entry.absent else None)):
                snapshot = self.snapshot_remedy(topic) or "request a snapshot at the source"
                reset = self._task.context.command("reset", "--topic", topic)
                problem, remedy = (
                    each.format(topic=topic, reset=reset, snapshot=snapshot)
                    for each in _MISSED[reason]
                )
                code = "truncate" if reason == "kept" else reason
                is_awaited = reason == "values" and self.awaits_rows(topic)
                is_error = reason not in ("others", "kept") and not is_awaited
                yield TableState(topic, "stale", code, problem, remedy, is_error)
