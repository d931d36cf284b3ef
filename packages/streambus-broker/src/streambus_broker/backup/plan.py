"""Selects a restore point, and the saved offset ranges needed to restore it. Pure.

Manifests are applied in order, up to the first restore point after the requested time.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

from streambus_broker.backup.format import PackedObjects
from streambus_broker.controller.state import ClusterState
from streambus_broker.errors import BrokerError
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.backup.format import Manifest, PartitionOffsets, SavedRange
    from streambus_broker.controller.records import TopicRecord

NEWEST_MS = 1 << 62
"""The time that selects the newest restore point."""
EXACT_LOOKBACK_MS = 5_000
"""How far back a restore looks by default for a restore point without partial transactions.

This is half of the ten-second recovery point objective.
"""


class NoRestorePointError(BrokerError):
    """A backup has no restore point at the requested time.

    Attributes:
        first_ms: The oldest restore point that it has; -1 for none.
        last_ms: The newest restore point; -1 if it was not determined.
    """

    def __init__(self, problem: str, first_ms: int, last_ms: int) -> None:
        self.first_ms = first_ms
        self.last_ms = last_ms
        super().__init__(problem)


class MissingRecordsError(BrokerError):
    """A backup lacks records that its manifests list for a restore point."""


class PartitionPlan(NamedTuple):
    """A partition to restore, and its log's range at the restore point."""

    topic: str
    number: int
    end: PartitionOffsets


class RestorePlan(NamedTuple):
    """The saved data that a restore needs.

    Attributes:
        time_ms: The restore point.
        metadata: The saved metadata at that restore point.
        topics: The topics that are restored.
        parts: Their partitions, by id.
        objects: The objects to read, in order, each with only the offset ranges that are needed.
        size_bytes: The total size of these ranges.
        exact_ms: The newest restore point up to this one with whole transactions only; -1 for none.
    """

    time_ms: int
    metadata: bytes
    topics: tuple[TopicRecord, ...]
    parts: dict[int, PartitionPlan]
    objects: PackedObjects
    size_bytes: int
    exact_ms: int


class RestorePlanner:
    """Builds the plan of a restore from the manifests.

    Args:
        at_ms: The time to restore to; `NEWEST_MS` for the newest restore point.
    """

    def __init__(self, at_ms: int) -> None:
        self._at_ms = at_ms
        self._objects = PackedObjects()
        self._invalid_before: dict[int, int] = {}  # objects before a truncation, by partition
        self._ends: dict[int, PartitionOffsets] = {}
        self._metadata = b""
        self._first_ms = self._last_ms = self._exact_ms = -1
        self._object_count = 0  # objects that the restore point may need
        self._invalid_at_restore_point: dict[int, int] = {}
        self._is_past_target = False
        self._saved_before: dict[int, SavedRange] = {}  # as of the oldest restorable manifest

    def take(self, manifest: Manifest, *, counts: bool = True) -> bool:
        """Apply the next manifest; return whether later manifests may be needed.

        Args:
            manifest: The manifest.
            counts: Whether its restore points are usable; otherwise only its objects are recorded.
        """
        checkpoint = manifest.standing
        if counts and checkpoint is not None and self._first_ms < 0:
            self._ends = dict(checkpoint.ends)
            self._metadata, self._saved_before = checkpoint.state, checkpoint.saved
        for partition_id in manifest.reset_ids:
            self._invalid_before[partition_id] = len(self._objects)
        for saved in manifest.objects:
            self._objects.append(saved)
        for restore_point in manifest.moments if counts else ():
            if self._first_ms < 0:
                self._first_ms = restore_point.time_ms
            if restore_point.time_ms > self._at_ms:
                self._is_past_target = True
                return False
            self._ends.update(restore_point.ends)
            self._metadata = restore_point.state or self._metadata
            self._last_ms = restore_point.time_ms
            if restore_point.is_exact:
                self._exact_ms = restore_point.time_ms
            self._object_count = len(self._objects)
            self._invalid_at_restore_point = dict(self._invalid_before)
        return self._last_ms < 0 or self._last_ms != self._at_ms

    @property
    def last_ms(self) -> int:
        """The latest restore point so far at or before the requested time; -1 for none."""
        return self._last_ms

    def exact_fallback_ms(self) -> int | None:
        """Return a slightly earlier restore point that contains no partial transactions.

        Returns None if there is none, or if the selected restore point is already consistent.

        Raises:
            NoRestorePointError: As for `plan`.
        """
        self._load_metadata()
        is_near = self._exact_ms >= 0 and 0 < self._last_ms - self._exact_ms <= EXACT_LOOKBACK_MS
        return self._exact_ms if is_near else None

    def topic_names(self) -> list[str]:
        """The topics at the restore point.

        Raises:
            NoRestorePointError: As for `plan`.
        """
        return list(self._load_metadata().topics)

    def _load_metadata(self) -> ClusterState:
        """The metadata at the restore point."""
        found = self._last_ms >= 0 and (
            self._is_past_target or self._at_ms in (NEWEST_MS, self._last_ms)
        )
        if not found and self._first_ms < 0:
            raise NoRestorePointError("no complete restore point yet", -1, -1)
        if not found:
            where = "before the first" if self._last_ms < 0 else "after the last"
            raise NoRestorePointError(
                f"the time is {where} restore point", self._first_ms, self._last_ms
            )
        state = ClusterState()
        state.load(self._metadata)
        return state

    def plan(
        self, topic_names: Iterable[str] | None = None, *, recent: bool = False
    ) -> RestorePlan:
        """Build the plan of the restore.

        Args:
            topic_names: Topic names; None for all, including internal topics.
            recent: Whether to omit the records saved before the oldest manifest whose restore
                points are usable.

        Raises:
            NoRestorePointError: The time lies before the first restore point, or after the last
                one.
            MissingRecordsError: The backup lacks records of the restore point.
        """
        state = self._load_metadata()
        wanted = None if topic_names is None else set(topic_names)
        topics = tuple(
            each for each in state.topics.values() if wanted is None or each.name in wanted
        )
        parts = {
            record.partition_id: PartitionPlan(topic.name, number, self._ends[record.partition_id])
            for topic in topics
            for number, record in enumerate(topic.partitions)
            if record.partition_id in self._ends
        }
        if recent:
            parts = self._trim_to_recent(parts)
        objects, size_bytes = self._select_objects(parts)
        return RestorePlan(
            self._last_ms, self._metadata, topics, parts, objects, size_bytes, self._exact_ms
        )

    def _trim_to_recent(self, parts: dict[int, PartitionPlan]) -> dict[int, PartitionPlan]:
        """Restrict each partition to the records saved since the first restorable manifest."""
        found = {}
        for key, part in parts.items():
            before = None if key in self._invalid_at_restore_point else self._saved_before.get(key)
            start = min(before.next_offset, part.end.end_offset) if before else 0
            start = max(start, part.end.start_offset)
            found[key] = part._replace(end=part.end._replace(start_offset=start))
        return found

    def _select_objects(self, parts: dict[int, PartitionPlan]) -> tuple[PackedObjects, int]:
        """Return the contiguous saved ranges that restore these partitions, and their size."""
        reached = {partition_id: part.end.start_offset for partition_id, part in parts.items()}
        objects, size_bytes = PackedObjects(), 0
        for number, each in enumerate(islice(self._objects, self._object_count)):
            pieces = []
            for piece in each.pieces:
                part = parts.get(piece.partition_id)
                if part is None or number < self._invalid_at_restore_point.get(
                    piece.partition_id, 0
                ):
                    continue
                position = reached[piece.partition_id]
                if piece.next_offset <= position or position >= part.end.end_offset:
                    continue
                if piece.base_offset > position:
                    raise _missing_records_error(part, position, piece.base_offset)
                reached[piece.partition_id] = piece.next_offset
                pieces.append(piece)
                size_bytes += piece.length
            if pieces:
                objects.append(each._replace(pieces=tuple(pieces)))
        for partition_id, part in parts.items():
            if reached[partition_id] < part.end.end_offset:
                raise _missing_records_error(part, reached[partition_id], part.end.end_offset)
        return objects, size_bytes


def _missing_records_error(part: PartitionPlan, start: int, stop: int) -> MissingRecordsError:
    where = f"{part.topic}[{part.number}]"
    return MissingRecordsError(
        f"the offsets {start} to {stop - 1} of {where} are missing from the backup"
    )
