"""Publishes where each table's last snapshot starts, and whether it has ended.

The markers have a compacted topic of their own. Consumers of changes therefore never see one, an
empty table has one too, and neither retention nor compaction of the changes removes it. A marker
commits together with the records that it describes.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING, Literal

import msgspec
from msgspec.structs import replace

from streambus_client import TopicPartition
from streambus_client.errors import NotAllowedError, TopicNotFoundError
from streambus_connect._config.options import INTERNAL_PREFIX, SourceOptions, is_topic_name
from streambus_connect._rows.definitions import TableDefinition  # noqa: TC001 - for msgspec
from streambus_connect._rows.tables import TableId, TableSource, snapshot_remedy
from streambus_connect._runtime.cluster import available_offsets, ensure_topic, retained_offsets

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_connect._runtime.task import Task

MARKER_TOPIC = f"{INTERNAL_PREFIX}snapshots"
MARKER_CONFIG = {"cleanup_policy": "compact"}
_WHERE = TopicPartition(MARKER_TOPIC, 0)
_DENIED_RETRY_S = 60


class Marker(msgspec.Struct, frozen=True, kw_only=True):
    """The last snapshot of a table. Its key is the source's name and the topic before ``rename``.

    Attributes:
        connector: The source's name.
        topic: The topic of the table's changes.
        table: The table.
        phase: ``none`` if the table has had no marked snapshot.
        time_ms: When the snapshot started, which identifies it.
        starts: The offset of each partition at that time. Further partitions start at 0.
        is_repeat: Whether the source had published the table before.
        keeps_rows: Whether the snapshot lacks truncated or detached rows, and began automatically.
            Only sinks that follow migrations remove those. TRUNCATE is such a snapshot of no rows.
        definition: The table's columns and key.
        is_due: Whether a snapshot is scheduled or running, which will have that definition.
    """

    version: Literal[1] = 1
    connector: str
    topic: str
    table: TableId
    phase: Literal["none", "copying", "complete", "abandoned"] = "none"
    time_ms: int = 0
    starts: tuple[int, ...] = ()
    is_repeat: bool = False
    keeps_rows: bool = False
    definition: TableDefinition | None = None
    is_due: bool = False

    @property
    def awaits_first_snapshot(self) -> bool:
        """Whether the table is new. Its changes already stream, but it has no definition yet."""
        return self.phase == "none" and self.is_due and self.definition is None

    def start(self, where: TopicPartition) -> int:
        """The records from this offset on add up to the table, once the snapshot is complete."""
        return self.starts[where.partition] if where.partition < len(self.starts) else 0


def _read(task: Task, offsets: range) -> Iterator[tuple[bytes | None, Marker | None]]:
    for batch in task.cluster.read({_WHERE: offsets}):
        for key, value in zip(batch.keys, batch.values, strict=True):
            marker = None
            with suppress(msgspec.DecodeError, UnicodeError):  # a tombstone, or a newer version
                marker = msgspec.json.decode(value or b"", type=Marker)
            yield key, marker


def _defined(marker: Marker, last: Marker, now: TableDefinition | None, is_due: bool) -> Marker:
    if is_due and marker.awaits_first_snapshot:
        return marker  # a first snapshot could not convert a table that sinks had created earlier
    definition = now.after(last.definition) if now else last.definition
    return replace(marker, definition=definition, is_due=is_due)


class MarkerReader:
    """A sink's view of the markers.

    Attributes:
        by_topic: The markers of each topic. It has several if tables share it.
    """

    def __init__(self, task: Task) -> None:
        self._task, self._offset, self._retry_at = task, 0, 0.0
        self._markers: dict[bytes | None, Marker | None] = {}
        self.by_topic: dict[str, list[Marker]] = {}

    def refresh(self) -> bool:
        """Read the markers of all changes received so far; return whether any may be new."""
        if time.monotonic() < self._retry_at:
            return False
        try:
            offsets = available_offsets(self._task.admin, MARKER_TOPIC)[_WHERE]
            if offsets is None or offsets.stop == self._offset:
                return False
            first = self._offset if self._offset in offsets else offsets.start
            self._markers.update(_read(self._task, range(first, offsets.stop)))
        except TopicNotFoundError:
            return False
        except NotAllowedError as error:
            self._task.context.warn(f"snapshots remove no rows: {error}")
            self._retry_at = time.monotonic() + _DENIED_RETRY_S
            return False
        self._offset, self.by_topic = offsets.stop, {}
        for each in filter(None, self._markers.values()):
            self.by_topic.setdefault(each.topic, []).append(each)
        return True

    def remedy(self, topic: str) -> str | None:
        """How to request a snapshot that replaces a topic's rows, if its source has such."""
        match self.by_topic.get(topic):
            case [Marker(connector=name, table=table)]:
                return snapshot_remedy(self._task.context, [f"{table.schema}.{table.table}"], name)
        return None


class MarkerWriter:
    """Derives a source's markers. Discard it if their transaction does not commit."""

    def __init__(self, task: Task, options: SourceOptions, source: TableSource) -> None:
        self._source = source
        self._task, self._options, self._prefix = task, options, f"{task.connector.name}/"
        self._markers: dict[str, Marker] = {}
        self._defined: dict[str, tuple[TableDefinition | None, bool]] = {}
        try:
            task.admin.check_permission("read", MARKER_TOPIC)
            task.admin.check_permission("write", MARKER_TOPIC)
            ensure_topic(task.admin, MARKER_TOPIC, partitions=1, config=MARKER_CONFIG)
        except NotAllowedError as error:
            task.context.warn(f"snapshots remove no rows from sinks: {error}")
            return
        source.has_markers, offsets = True, retained_offsets(task.admin, MARKER_TOPIC)[_WHERE]
        for key, marker in dict(_read(task, offsets)).items():
            if key and marker and marker.connector == task.connector.name:
                self._markers[key.decode().removeprefix(self._prefix)] = marker

    def records(self) -> list[tuple[str, bytes]]:
        """The keys and values to commit with a batch. Call it before the batch is sent."""
        if not self._source.has_markers:
            return []
        events, markers, changed = self._source.snapshot_events(), self._markers, {}
        for name in (events.tables.keys() - markers.keys()).union(events.started):
            topic, table = self._options.renamed(name), events.tables[name]
            marker = Marker(connector=self._task.connector.name, topic=topic, table=table)
            marker = replace(
                marker, keeps_rows=name in events.kept, is_due=name in events.unfinished
            )
            is_started = name in events.started and is_topic_name(topic)
            changed[name] = self._started(marker, markers.get(name)) if is_started else marker
        for name, marker in (markers | changed).items():
            if marker.phase == "copying" and name in events.ended:
                changed[name] = replace(marker, phase="complete")
            elif marker.phase == "copying" and name not in events.unfinished:
                changed[name] = replace(marker, phase="abandoned")
            now = events.definitions.get(name), name in events.unfinished
            if name in changed or now != self._defined.get(name):
                self._defined[name] = now
                defined = _defined(changed.get(name, marker), markers.get(name, marker), *now)
                changed |= {name: defined} if defined != markers.get(name) else {}
        markers |= changed
        return [(self._prefix + name, msgspec.json.encode(each)) for name, each in changed.items()]

    def _started(self, marker: Marker, last: Marker | None) -> Marker:
        ends = {}
        with suppress(TopicNotFoundError):
            ends = retained_offsets(self._task.admin, marker.topic)
        return replace(
            marker,
            phase="copying",
            time_ms=max(time.time_ns() // 10**6, last.time_ms + 1 if last else 0),
            starts=tuple(ends[each].stop for each in sorted(ends)),
            is_repeat=last is not None and not last.awaits_first_snapshot,
        )
