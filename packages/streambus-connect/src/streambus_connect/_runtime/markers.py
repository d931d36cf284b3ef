"""Publishes where each table's last snapshot starts, and whether it has ended.

The markers have compacted topics of their own. Consumers of changes therefore never see one, an
empty table has one too, and neither retention nor compaction of the changes removes it. A marker
commits together with the records that it describes.

Rules (see `sharing`):
    1. A private topic has the markers of one namespace, or those of one topic if its source may
       not write the whole namespace. The latter take precedence. Other markers in it are ignored.
    2. The shared topic counts only for topics that have no private marker. Otherwise it can only
       name further sources of a topic, whose rows a snapshot must not remove.
    3. A source that may write both writes both, so that its sinks can move one by one.
"""

from __future__ import annotations

import re
import time
from contextlib import suppress
from fnmatch import fnmatchcase
from itertools import chain, islice
from typing import TYPE_CHECKING, Literal

import msgspec
from msgspec.structs import replace

from streambus_client import TopicPartition
from streambus_client.errors import NotAllowedError, TopicNotFoundError
from streambus_client.runtime.denials import reraise_refused_login
from streambus_connect._config.options import (
    INTERNAL_PREFIX,
    SinkOptions,
    SourceOptions,
    is_topic_name,
)
from streambus_connect._plugin import Finding
from streambus_connect._rows.definitions import TableDefinition  # noqa: TC001 - for msgspec
from streambus_connect._rows.tables import SnapshotEvents, TableId, TableSource, snapshot_remedy
from streambus_connect._runtime.cluster import available_offsets, ensure_topic, retained_offsets
from streambus_connect._runtime.sharing import can_write, denial, visible_topics

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from streambus_client import Admin, RecordColumns
    from streambus_connect._runtime.task import Task

MARKER_TOPIC = f"{INTERNAL_PREFIX}snapshots"
MARKER_CONFIG = {"cleanup_policy": "compact"}
_DISCOVERY_S, _DENIED_RETRY_S = 10, 60
_NAME_LENGTH_MAX = 249
_EXTRA_TOPICS_MAX = 100
"""How many private topics a transaction writes for markers that could also wait for the next."""
_OWN_SOURCE = re.compile(rb',"source":\{"version":"[0-9][0-9a-z.+]*","connector":"postgresql"')
"""How a change names our source. Debezium's versions end in a qualifier such as ``Final``."""


def marker_topics(topic: str) -> tuple[str, str]:
    """The private topics for a topic alone, and for its namespace: its name up to the last dot."""
    namespace, dot, _ = topic.rpartition(".")
    own = f"{MARKER_TOPIC}.{topic}"[:_NAME_LENGTH_MAX]
    return own, f"{MARKER_TOPIC}.{namespace}._tables"[:_NAME_LENGTH_MAX] if dot else own


def marker_topic(admin: Admin, topic: str, operation: Literal["read", "write"]) -> str:
    """The widest private topic that describes only topics on which the user has a grant."""
    own, wide = marker_topics(topic)
    return own if own == wide or denial(admin, f"{topic.rpartition('.')[0]}.*", operation) else wide


def marker_patterns(patterns: Iterable[str]) -> set[str]:
    """The names and prefixes, as in grants, of the private topics for a sink's ``topics``."""
    found = set()
    for head, star, _ in (each.partition("*") for each in patterns):
        own, wide = marker_topics(head)
        found.add(own + star)
        if not (star and wide.startswith(own)):
            found.add(wide)
    return found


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
            Only sinks that mirror TRUNCATE remove those. TRUNCATE is such a snapshot of no rows.
        removal_ms: The ``time_ms`` of the last TRUNCATE, or repeated snapshot that removes rows;
            0 if there was none. Release 0.9.0 did not write it.
        is_presumed: Whether ``keeps_rows`` is only a precaution, which sinks do not report.
        definition: The table's columns and key.
        is_due: Whether a snapshot is scheduled or running, which will have that definition.
        has_moved: Whether the source writes the private topic, and so may leave the shared one.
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
    is_presumed: bool = False
    removal_ms: int | None = None
    definition: TableDefinition | None = None
    is_due: bool = False
    has_moved: bool = False

    @property
    def awaits_first_snapshot(self) -> bool:
        """Whether the table is new. Its changes already stream, but it has no definition yet."""
        return self.phase == "none" and self.is_due and self.definition is None

    @property
    def last_removal_ms(self) -> int:
        """Without ``removal_ms``, any repeated snapshot may have been a TRUNCATE."""
        return self.time_ms * self.is_repeat if self.removal_ms is None else self.removal_ms

    def only_updates(self, seen_ms: int) -> bool:
        """Whether no row is outdated for a sink that has followed the snapshot of that time."""
        return self.is_repeat and self.last_removal_ms <= seen_ms

    def start(self, where: TopicPartition) -> int:
        """The records from this offset on add up to the table, once the snapshot is complete."""
        return self.starts[where.partition] if where.partition < len(self.starts) else 0


def _read(
    task: Task, ranges: dict[TopicPartition, range]
) -> Iterator[tuple[tuple[str, bytes | None], Marker | None]]:
    """Each record's topic and key, and its marker. The caller checks that it belongs there."""
    for batch in task.cluster.read_compacted(ranges):
        for key, value in zip(batch.keys, batch.values, strict=True):
            marker = None
            with suppress(msgspec.DecodeError, UnicodeError):  # a tombstone, or a newer version
                marker = msgspec.json.decode(value or b"", type=Marker)
            yield (batch.topic, key), marker


def stored_markers(task: Task, *topics: str) -> dict[str, Marker]:
    """A source's markers in some topics, by the table's topic before ``rename``."""
    options, source, found = task.connector.options, task.connector.name, {}
    assert isinstance(options, SourceOptions)
    for (topic, key), marker in dict(_read(task, retained_offsets(task.admin, *topics))).items():
        if key and marker and marker.connector == source:
            name = key.decode(errors="replace").removeprefix(f"{source}/")
            own, wide = marker_topics(options.renamed(name))
            if topic == own or (topic in (MARKER_TOPIC, wide) and name not in found):
                found[name] = marker
    return found


def _read_denial(admin: Admin, *topics: str) -> NotAllowedError | None:
    return next(filter(None, (denial(admin, x, "read") for x in dict.fromkeys(topics))), None)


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
        self._task, options = task, task.connector.options
        self._inputs = options.topics if isinstance(options, SinkOptions) else ()
        self._offsets = {MARKER_TOPIC: 0}  # of the marker topics that are read
        self._markers: dict[tuple[str, bytes | None], Marker | None] = {}
        self._retry_at: dict[str, float] = {}  # of the denied marker topics
        self._unavailable: set[str] = set()  # the marker topics that had no leader last time
        self._discover_at = 0.0
        self._received: set[str] = set()
        self._checked: set[str] = set()
        self.by_topic: dict[str, list[Marker]] = {}

    def refresh(self, received: Iterable[str] = ()) -> bool:
        """Read the markers of all changes received so far; return whether any may be new.

        Args:
            received: Topics that have had records, whose markers therefore exist by now.
        """
        new = set(received) - self._received
        self._received |= new
        changed = [each for each in list(self._offsets) if self._advance(each)]
        # A change may be a source's move to a topic that is newer than the last discovery.
        if new or changed or time.monotonic() >= self._discover_at:
            changed += [each for each in self._discover() if self._advance(each)]
        if changed:
            self._select()
        return bool(changed)

    def _discover(self) -> list[str]:
        """Add the marker topics that are not read yet, and return them."""
        now, patterns, found = time.monotonic(), marker_patterns(self._inputs), []
        names = {MARKER_TOPIC}.union(*map(marker_topics, self._received))
        for topic in visible_topics(self._task.admin) - self._offsets.keys():
            if not topic.startswith(MARKER_TOPIC) or now < self._retry_at.get(topic, 0):
                continue
            if topic in names or any(fnmatchcase(topic, each) for each in patterns):
                self._offsets[topic] = 0
                found.append(topic)
        self._discover_at = now + _DISCOVERY_S
        return found

    def _advance(self, topic: str) -> bool:
        """Read a marker topic to its end; return whether it has grown, gone, or is now denied."""
        where, offset = TopicPartition(topic, 0), self._offsets[topic]
        self._unavailable.discard(topic)
        try:
            offsets = available_offsets(self._task.admin, topic)[where]
            if offsets is None:
                self._unavailable.add(topic)
            if offsets is None or offsets.stop == offset:
                return False
            first = offset if offset in offsets else offsets.start
            self._markers.update(_read(self._task, {where: range(first, offsets.stop)}))
            self._offsets[topic] = offsets.stop
        except TopicNotFoundError:
            self._offsets[topic] = 0
            return offset > 0
        except NotAllowedError as error:
            reraise_refused_login(error)
            del self._offsets[topic]
            self._retry_at[topic] = time.monotonic() + _DENIED_RETRY_S
            self._checked.clear()
        return True

    def _place(self, marker: Marker, key: bytes | None) -> str | None:
        """The private topic whose marker counts. A deleted or denied one hides no other."""
        places = [each for each in marker_topics(marker.topic) if (each, key) in self._markers]
        return min(places, key=lambda each: not self._offsets.get(each), default=None)

    def _select(self) -> None:
        """Rules 1 and 2. A private tombstone also hides the shared marker."""
        private: dict[str, list[Marker]] = {}
        for (topic, key), marker in self._markers.items():
            if marker and topic == self._place(marker, key):
                private.setdefault(marker.topic, []).append(marker)
        self.by_topic = {topic: list(each) for topic, each in private.items()}
        for (topic, key), marker in self._markers.items():
            if not marker or topic != MARKER_TOPIC:
                continue
            own = private.get(marker.topic)
            if not self._place(marker, key):
                bare = Marker(connector=marker.connector, topic=marker.topic, table=marker.table)
                self.by_topic.setdefault(marker.topic, []).append(bare if own else marker)
            is_unmoved = marker.is_repeat and not marker.has_moved
            if own and is_unmoved and all(marker.time_ms > each.time_ms for each in own):
                self._task.context.warn(
                    f"ignoring a snapshot of {marker.topic} that is only marked in {MARKER_TOPIC};"
                    " upgrade its source, follow `check`, and repeat the snapshot"
                )

    def marked_topics(self, batches: Iterable[RecordColumns]) -> set[str]:
        """The topics that have markers, or whose changes name our source, which writes them."""
        return {
            each.topic
            for each in batches
            if each.topic in self.by_topic
            or _OWN_SOURCE.search(next(filter(None, each.values), b""))
        }

    def check_grants(self, topics: Iterable[str]) -> None:
        """Warn if the next markers of these topics may be where the user cannot read them."""
        admin = self._task.admin
        for topic in topics:
            places, markers = marker_topics(topic), self.by_topic.get(topic, [])
            has_moved = any(each.has_moved for each in markers)
            is_read = any(x in self._offsets for x in (places if has_moved else [MARKER_TOPIC]))
            if (markers and is_read) or not self._checked.isdisjoint(places):
                continue
            private = marker_topic(admin, topic, "read")
            if error := _read_denial(admin, private, *places):
                self._task.context.warn(f"snapshots may remove no rows: {error}")
            elif MARKER_TOPIC not in self._offsets and not markers:
                self._task.context.warn(
                    f"snapshots remove no rows, because {private} lacks their markers; let the"
                    f" source read and write it, and run `streambus topic create {private} -p 1"
                    " -c cleanup_policy=compact --if-not-exists`"
                )
            self._checked.add(private)

    def origin(self, topic: str) -> str | None:
        """The marker topic from which a topic's markers are being read, if there is one."""
        markers = self.by_topic.get(topic)
        if not markers:
            return None
        has_moved = any(each.has_moved for each in markers)
        places = marker_topics(topic) if has_moved else (MARKER_TOPIC,)
        return next((each for each in places if self._offsets.get(each)), None)

    def lost(self, origin: str) -> Finding | None:
        """Why a former `origin` is not read; None if it is read, or was deleted."""
        if origin in self._offsets:
            return None
        if error := denial(self._task.admin, origin, "read"):
            return Finding(str(error), "restore that grant")
        if origin not in visible_topics(self._task.admin):
            return None
        self._retry_at = {}
        self._discover_at = 0
        return Finding(f"{origin} has not been read yet", "wait")

    def hidden(self, topic: str) -> NotAllowedError | None:
        """The missing grant that may hide a marker: each source chooses its own private topic."""
        if (markers := self.by_topic.get(topic)) and not any(each.has_moved for each in markers):
            return None
        admin = self._task.admin
        return _read_denial(admin, marker_topic(admin, topic, "read"), *marker_topics(topic))

    def unread(self, topic: str) -> Finding | None:
        """Why a further source of a topic may be unknown. The next `refresh` looks for it again."""
        places = set(marker_topics(topic))
        if offline := min(self._unavailable & {MARKER_TOPIC, *places}, default=None):
            remedy = f"start its brokers, which `streambus topic describe {offline}` lists"
            return Finding(f"{offline} is unavailable", remedy)
        if places.isdisjoint(self._offsets):
            return None  # `check_grants` covers a sink that is still on the shared topic
        if error := self.hidden(topic):
            return Finding(str(error), "add the grants that `check` prints")
        if missed := (places & visible_topics(self._task.admin)) - self._offsets.keys():
            self._retry_at, self._discover_at = {}, 0
            return Finding(f"{min(missed)} has not been read yet", "wait, or follow `check`")
        return None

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
        admin, visible = task.admin, visible_topics(task.admin)
        self._private = {
            each
            for each in visible
            if each.startswith(f"{MARKER_TOPIC}.") and not denial(admin, each, "read", "write")
        }
        moved = stored_markers(task, *self._private)
        has_left = bool(moved) and MARKER_TOPIC not in visible
        self._is_shared = not has_left and can_write(admin, MARKER_TOPIC, visible)
        if (self._is_shared or MARKER_TOPIC in visible) and not denial(admin, MARKER_TOPIC, "read"):
            ensure_topic(admin, MARKER_TOPIC, partitions=1, config=MARKER_CONFIG)
            self._markers = stored_markers(task, MARKER_TOPIC)
        else:
            self._is_shared = False
        source.has_markers = True
        if not self._is_shared:
            self._create_private(source.topics())
        self._unsent = {x for x in self._markers.keys() - moved.keys() if self._private_topic(x)}
        self._markers |= moved
        self._discover_at = time.monotonic() + _DISCOVERY_S

    def _discover(self) -> None:
        """Copy the markers to the private topics that an operator has created since the start."""
        admin, renamed = self._task.admin, self._options.renamed
        places = {name: marker_topics(renamed(name)) for name in self._markers}
        found = visible_topics(admin).intersection(chain(*places.values())) - self._private
        new = {each for each in found if not denial(admin, each, "read", "write")}
        self._private |= new
        self._unsent.update(name for name, topics in places.items() if new.intersection(topics))
        self._discover_at = time.monotonic() + _DISCOVERY_S

    def _private_topic(self, name: str) -> str | None:
        places = marker_topics(self._options.renamed(name))
        return next((each for each in places if each in self._private), None)

    def _create_private(self, names: Iterable[str]) -> None:
        """Without a grant, the source stops relying on markers and reports what sinks miss."""
        admin, topics = self._task.admin, filter(is_topic_name, map(self._options.renamed, names))
        missing = (each for each in topics if self._private.isdisjoint(marker_topics(each)))
        for topic in {marker_topic(admin, each, "write") for each in missing}:
            try:
                admin.check_permission("read", topic)
                admin.check_permission("write", topic)
                ensure_topic(admin, topic, partitions=1, config=MARKER_CONFIG)
                self._private.add(topic)
            except NotAllowedError as error:
                reraise_refused_login(error)
                self._task.context.warn(f"snapshots remove no rows from sinks: {error}")
                self._source.has_markers = False

    def records(self, topics: Collection[str]) -> list[tuple[str, str, bytes]]:
        """The topic, key and value of each record to commit with a batch for these topics.

        Call it before the batch is sent.
        """
        if not (self._is_shared or self._private or self._source.has_markers):
            return []
        events = self._source.snapshot_events()
        self._unsent.update(self._update(events))
        if self._is_shared and time.monotonic() >= self._discover_at:
            self._discover()
        if not self._unsent:
            return []
        if self._is_shared and self._private:  # leaving the shared topic needs no restart
            exists = MARKER_TOPIC in visible_topics(self._task.admin)
            self._is_shared = exists and not denial(self._task.admin, MARKER_TOPIC, "write")
        if not self._is_shared:
            self._create_private(self._unsent)
        places = {name: self._private_topic(name) for name in sorted(self._unsent)}
        due = {None, *islice(dict.fromkeys(places.values()), _EXTRA_TOPICS_MAX)}
        due.update(*map(marker_topics, topics), map(places.get, (*events.started, *events.ended)))
        records = []
        for name, private in places.items():
            if private in due:
                self._unsent.remove(name)
                value = msgspec.json.encode(replace(self._markers[name], has_moved=bool(private)))
                targets = (private, MARKER_TOPIC if self._is_shared else None)
                records += [(each, self._prefix + name, value) for each in targets if each]
        return records

    def _update(self, events: SnapshotEvents) -> dict[str, Marker]:
        """Apply a batch's events; return the changed markers."""
        markers, changed = self._markers, {}
        for name in (events.tables.keys() - markers.keys()).union(events.started):
            topic, table = self._options.renamed(name), events.tables[name]
            marker = Marker(connector=self._task.connector.name, topic=topic, table=table)
            marker = replace(
                marker,
                keeps_rows=name in events.kept,
                is_presumed=name in events.presumed,
                is_due=name in events.unfinished,
            )
            if name in events.started and is_topic_name(topic):
                marker = self._started(marker, last := markers.get(name))
                is_harmless = marker.keeps_rows or name in events.backfills
                removes = name in events.truncated or (marker.is_repeat and not is_harmless)
                earlier_ms = last.last_removal_ms if last else 0
                marker = replace(marker, removal_ms=marker.time_ms if removes else earlier_ms)
            changed[name] = marker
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
        return changed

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
