"""The controller's view of a backup: saved records, unsaved records and restore points. Pure.

Rules:
    1. A restore point stays pending until all records before its end offsets are saved.
    2. A restore point that cannot be completed is dropped, so one partition never blocks the backup
       of the others.
    3. The backup follows each log as a replica does (KIP-101: truncate by epoch). Two logs agree up
       to an offset if the same leader epoch wrote the record before it. A partition whose log
       disagrees with the backup is saved again.
    4. A partition is also saved again if compaction has removed unsaved tombstones. Otherwise a
       restore would resurrect their keys.
    5. A partition is also saved again if the forced promotion of a cluster link has dropped records
       that the backup may already contain.
    6. Restore points do not wait for records that are only in tiered storage. While those are
       copied, the partition's local records are saved as a tail (`format.tail_of`), and restore
       points are inexact. Rules 2, 3 and 5 also apply to tails. A new backup treats a long
       local backlog in the same way (`backlog`).
    7. A partition whose leader can report no offsets without a failing tiered store is offline.
"""

from __future__ import annotations

from collections import deque
from itertools import takewhile
from typing import TYPE_CHECKING

from streambus_broker.backup.backlog import Progress, wants_tails
from streambus_broker.backup.format import (
    STANDING_EVERY,
    Checkpoint,
    Manifest,
    PartitionOffsets,
    RestorePoint,
    SavedRange,
    is_tail,
    tail_of,
    with_tails,
)
from streambus_broker.partitions.epochs import NO_EPOCH, LeaderEpochs
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping

    from streambus_protocol import PartitionEnds, SavedObject, SavedPiece

QUIET_MS = 10_000
"""The interval between restore points while nothing changes."""
PENDING_MAX = 120
"""The maximum number of restore points that may wait for their records to be uploaded.

At the limit, new restore points are skipped, because the oldest will complete soonest.
"""
UNREADABLE = -1
"""The offsets that a leader reports while it cannot read the remote data that the backup needs."""
_UNSAVED = SavedRange(0, 0, NO_EPOCH)
_EMPTY = PartitionOffsets(0, 0, 0)


class Leader(NamedTuple):
    """A partition's leader and leader epoch."""

    broker_id: int
    leader_epoch: int


class ReportedTimes(NamedTuple):
    """The times of restore points in the status and the metrics; -1 for none.

    Programs take ``last_ms`` as proof that all earlier records are saved. So the newest restore
    point is reported only as ``partial_ms`` while it lacks history.
    """

    first_ms: int = -1
    last_ms: int = -1
    exact_ms: int = -1
    partial_ms: int = -1


class BackupState:
    """Tracks the progress of a backup, and drafts its manifests.

    Attributes:
        number: The number of the next manifest.
        digest: The digest of the last manifest.
        writer: The writer id of the last manifest; empty for none.
        saved: The saved offsets of each partition.
        ends: Each online partition's end, as its leader last reported it.
        first_ms: The first restore point that can be restored; -1 for none.
        last_ms: The newest restore point that can be restored.
        exact_ms: The newest usable restore point without partial transactions; -1 for none.
    """

    def __init__(self) -> None:
        self.number = 0
        self.digest = self.writer = b""
        self.saved: dict[int, SavedRange] = {}
        self.ends: dict[int, PartitionOffsets] = {}
        self.first_ms = self.last_ms = self.exact_ms = -1
        self._lacks_history = False  # the last restore point in a built manifest has a tail
        self._is_partial = False  # the last restore point in a stored manifest has one
        self._epochs: dict[int, LeaderEpochs] = {}  # of the logs in `ends`
        self._epoch_start_offsets: dict[
            int, int
        ] = {}  # where each leader's log ended when it was elected
        self._written: dict[int, PartitionOffsets] = {}  # at the last restore point in a manifest
        self._written_state = b""
        self._delta_base = RestorePoint(
            -1, {}, b""
        )  # the next restore point is a delta against this
        self._pending: deque[RestorePoint] = deque()
        self._restarted: set[int] = set()
        self._unreadable: set[int] = set()
        self._local_starts: dict[int, int] = {}
        self._uncompared: set[int] = set()  # their leaders lack the epochs that rule 3 needs
        self._with_tails: set[int] = set()
        self._backlog_ends: dict[int, int] = {}  # where a tail begins after a local backlog
        self._reviewed: dict[int, tuple[int, int]] = {}  # the unsaved ranges at the last review
        self._drop_epochs: dict[int, int] = {}  # epoch of the last forced promotion, by partition

    # --- what is in the bucket -----------------------------------------------------------------

    def take(self, manifest: Manifest, digest: bytes) -> None:
        """Apply the next manifest, or any manifest that carries a checkpoint."""
        checkpoint = manifest.standing
        if manifest.number != self.number and checkpoint is not None:
            self.saved, self._written = dict(checkpoint.saved), dict(checkpoint.ends)
            self._written_state = checkpoint.state
            self.first_ms, self.last_ms = checkpoint.first_ms, checkpoint.last_ms
            self.exact_ms = checkpoint.exact_ms
            self._lacks_history = any(map(is_tail, self._written))
        for key in with_tails(manifest.reset_ids):
            self._forget_saved(key)
        self._add_objects(manifest.objects)
        self._add_restore_points(manifest.moments)
        self.on_manifest_stored(manifest, digest)

    def _add_objects(self, objects: Iterable[SavedObject]) -> None:
        for piece in (piece for each in objects for piece in each.pieces):
            start, reached, _ = self.saved.get(piece.partition_id, _UNSAVED)
            if piece.base_offset > reached:
                start = piece.base_offset
            self.saved[piece.partition_id] = SavedRange(start, piece.next_offset, piece.last_epoch)

    def _add_restore_points(self, moments: Iterable[RestorePoint]) -> None:
        for restore_point in moments:
            self._written.update(restore_point.ends)
            self._written_state = restore_point.state or self._written_state
            for key, end in restore_point.ends.items():
                if not is_tail(key) and end.end_offset >= self._tail_end(key):
                    self._forget_saved(tail_of(key))
            self._lacks_history = not restore_point.is_exact and any(map(is_tail, self._written))

    def _tail_end(self, partition_id: int) -> int:
        """The highest offset that a manifest has for a partition's tail; 0 for none."""
        tail = tail_of(partition_id)
        written = self._written.get(tail, _EMPTY).end_offset
        return max(written, self.saved.get(tail, _UNSAVED).next_offset)

    def _forget_saved(self, partition_id: int) -> None:
        self.saved.pop(partition_id, None)
        self._written.pop(partition_id, None)

    def _restorable_range(self, partition_id: int) -> tuple[int, int]:
        """The range of a partition's offsets that is saved, and safe from backup retention."""
        start, end, _ = self.saved.get(partition_id, _UNSAVED)
        start = max(start, self._written.get(partition_id, _EMPTY).start_offset)
        return start, max(start, end)

    def _first_unsaved(self, key: int, end: PartitionOffsets) -> int:
        offset = max(self.saved.get(key, _UNSAVED).next_offset, end.start_offset)
        if is_tail(key):
            local_start = self._local_starts.get(abs(key), 0)
            backlog_end = self._backlog_ends.get(abs(key), 0)
            return max(offset, local_start, backlog_end, self._first_unsaved(abs(key), end))
        return offset

    # --- reports from leaders --------------------------------------------------------------------

    def update_end_offsets(self, ends: Iterable[PartitionEnds]) -> None:
        """Record the end offsets that a leader reports.

        A new leader's log start and high watermark may lag behind those of its predecessor. The
        ledger keeps the higher offsets.
        """
        for reported in ends:
            partition_id = reported.partition_id
            if reported.leader_epoch < self.ends.get(partition_id, _EMPTY).leader_epoch:
                continue  # a deposed leader
            if reported.next_offset == UNREADABLE:
                self._unreadable.add(partition_id)
                if partition_id in self.ends:
                    self._abandon_unsaved(partition_id)
                continue
            self._unreadable.discard(partition_id)
            if reported.epochs is not None:
                self._handle_divergence(reported)
            elif partition_id not in self.ends:
                continue  # `add_restore_point` will trigger a full report
            start, end = self._restorable_range(partition_id)
            # Before its first restore point, a partition's saved records are as compacted as its
            # log. That also holds behind a tail, because compacted topics get no tails.
            is_whole = partition_id in self._written and tail_of(partition_id) not in self._written
            if is_whole and reported.forgetting_to > end:
                self._restart_partition(partition_id)
                start, end = self._restorable_range(partition_id)
            if reported.log_start_offset > end:  # retention was faster than the backup
                self._drop_pending_below(partition_id, reported.log_start_offset)
            end = max(end, reported.high_watermark, self.ends.get(partition_id, _EMPTY).end_offset)
            self.ends[partition_id] = PartitionOffsets(
                reported.leader_epoch,
                max(start, reported.log_start_offset),
                end,
                reported.clean_to,
                reported.forget_to,
            )
            epochs = self._epochs[partition_id]
            inherited = epochs.end_offset_for(
                reported.leader_epoch - 1, reported.next_offset
            ).end_offset
            self._epoch_start_offsets[partition_id] = inherited
            self._local_starts[partition_id] = reported.local_start_offset
            if (backlog_end := self._backlog_ends.get(partition_id)) is not None:
                self._backlog_ends[partition_id] = max(backlog_end, reported.log_start_offset)
            elif not reported.local_start_offset:  # the leader's release may not know tails
                if partition_id in self._with_tails:
                    self._with_tails.remove(partition_id)
                    self._drop_pending_below(tail_of(partition_id), end)
            elif self._tail_end(partition_id) > self._restorable_range(partition_id)[1]:
                self._with_tails.add(partition_id)

    def handle_dropped_records(self, partition_id: int, first_epoch: int) -> None:
        """Restart a partition's backup if a forced link promotion may have dropped saved records.

        The dropped records belong to leader epochs before ``first_epoch``.
        """
        leader_epoch = self.ends.get(partition_id, _EMPTY).leader_epoch
        if self._drop_epochs.get(partition_id, 0) < first_epoch <= leader_epoch:
            self._drop_epochs[partition_id] = first_epoch
            if self.saved.get(partition_id, _UNSAVED).last_epoch < first_epoch:
                self._restart_partition(partition_id)

    def has_reliable_watermarks(self, leaders: Mapping[int, Leader]) -> bool:
        """Whether the end offsets reported by these leaders include every committed record.

        A new leader's high watermark may be lower than its predecessor's (KIP-207). It is reliable
        only once the new leader has committed all records that were in its log at the election.
        """
        return all(
            broker_id >= 0
            and (end := self.ends.get(partition_id)) is not None
            and end.leader_epoch == epoch
            and end.end_offset >= self._epoch_start_offsets[partition_id]
            for partition_id, (broker_id, epoch) in leaders.items()
        )

    def _handle_divergence(self, reported: PartitionEnds) -> None:
        """Compare leader epochs, and stop tracking the records that the leader's log has lost.

        If any lost record is already in the backup, the partition is saved again from the start.
        """
        partition_id, epochs = reported.partition_id, LeaderEpochs()
        for each in reported.epochs or ():
            epochs.assign(*each)

        def lacks(end: int, last_epoch: int) -> bool:
            return end > reported.next_offset or epochs.epoch_before(end) != last_epoch

        if partition_id in self.ends:
            end = self.ends[partition_id].end_offset
            if lacks(end, self._epochs[partition_id].epoch_before(end)):
                self._abandon_unsaved(partition_id)
        _, end, last_epoch = self.saved.get(partition_id, _UNSAVED)
        self._uncompared.discard(partition_id)
        if reported.lacks_epochs and end and epochs.epoch_before(end) == NO_EPOCH:
            self._uncompared.add(partition_id)
        elif (
            lacks(end, last_epoch) or self._restorable_range(partition_id)[0] > reported.next_offset
        ):
            self._restart_partition(partition_id)
        _, end, last_epoch = self.saved.get(tail_of(partition_id), _UNSAVED)
        if lacks(end, last_epoch) or self._tail_end(partition_id) > reported.next_offset:
            self._restart_partition(tail_of(partition_id))
        self._epochs[partition_id] = epochs

    def _restart_partition(self, key: int) -> None:
        self._restarted.add(key)
        for each in with_tails([key]):
            self._forget_saved(each)
        self._replace_pending(())

    def add_restore_point(
        self, time_ms: int, state: bytes, leaders: Mapping[int, Leader], *, is_exact: bool = True
    ) -> bool:
        """Record a restore point, if all leaders have reported their end offsets.

        For a partition without a leader, the restore point covers only the records already saved.

        Args:
            time_ms: The restore point's time, in Unix milliseconds.
            state: The metadata now.
            leaders: The leader of every partition; those without a leader have broker -1.
            is_exact: Whether the restore point is free of partial transactions.

        Returns:
            Whether a restore point was recorded. If not, the leaders have to report all partitions
            again.
        """
        for partition_id in list(self.ends):
            if partition_id not in leaders or leaders[partition_id].broker_id < 0:
                self._abandon_unsaved(partition_id)
        if not self._pending:  # else a restore point may still need a deleted topic
            for key in self.saved.keys() | self._written.keys():
                if abs(key) not in leaders:
                    self._forget_saved(key)
        ends = dict(self.ends)
        self._with_tails &= self.history_left().keys()
        for partition_id in self._backlog_ends.keys() - self._with_tails:
            self._end_backlog_tail(partition_id)
        for partition_id in sorted(self._with_tails):
            end = ends[tail_of(partition_id)] = PartitionOffsets(*ends[partition_id][:3])
            ends[partition_id] = end._replace(end_offset=self._first_unsaved(partition_id, end))
            is_exact = False
        for partition_id, (broker_id, epoch) in leaders.items():
            if broker_id < 0 or partition_id in self._unreadable:
                ends[partition_id] = PartitionOffsets(epoch, *self._restorable_range(partition_id))
            elif partition_id not in ends or ends[partition_id].leader_epoch != epoch:
                return False
        base, newest_ms = self._delta_base, max(self._delta_base.time_ms, self.last_ms)
        changed = {key: end for key, end in ends.items() if base.ends.get(key) != end}
        updates = state if state != base.state else b""
        is_new = bool(updates or changed) or is_exact > base.is_exact
        is_due = is_new or time_ms >= newest_ms + QUIET_MS
        if len(self._pending) < PENDING_MAX and is_due:
            time_ms = max(time_ms, newest_ms + 1)  # the clock may have been set back
            self._pending.append(RestorePoint(time_ms, changed, updates, is_exact))
            self._delta_base = RestorePoint(time_ms, ends, state, is_exact)
        return True

    def _abandon_unsaved(self, partition_id: int) -> None:
        """Stop waiting for a partition's unsaved records: no leader has them."""
        del self._epochs[partition_id], self._epoch_start_offsets[partition_id]
        end_offset = self.ends.pop(partition_id).end_offset
        self._local_starts.pop(partition_id)
        self._backlog_ends.pop(partition_id, None)
        self._reviewed.pop(partition_id, None)
        self._with_tails.discard(partition_id)
        for key in (partition_id, tail_of(partition_id)):
            self._drop_pending_below(key, end_offset)

    def _drop_pending_below(self, partition_id: int, offset: int) -> None:
        """Drop pending restore points that need a partition's unsaved records below ``offset``."""

        def is_possible(restore_point: RestorePoint) -> bool:
            end = restore_point.ends.get(partition_id, _EMPTY)
            return self._first_unsaved(partition_id, end) >= min(end.end_offset, offset)

        if not all(map(is_possible, self._pending)):
            self._replace_pending(takewhile(is_possible, self._pending))

    def _replace_pending(self, moments: Iterable[RestorePoint]) -> None:
        """Keep only these pending restore points; record the next in full instead of as a delta."""
        self._pending = deque(moments)
        self._delta_base = RestorePoint(self._delta_base.time_ms, {}, b"")

    # --- saving --------------------------------------------------------------------------------

    def unsaved_ranges(self) -> dict[int, tuple[int, int]]:
        """The range of committed offsets that is not saved yet, by partition."""
        return {
            partition_id: (start, end.end_offset)
            for partition_id, end in self.ends.items()
            if (start := self._first_unsaved(partition_id, end)) < end.end_offset
        }

    def history_left(self) -> dict[int, int]:
        """Count the unsaved offsets that are only remote, or in or before a tail, by partition."""
        left = {}
        for key, start in self._local_starts.items():
            if not (start or key in self._backlog_ends or tail_of(key) in self.saved):
                continue
            end = self.ends[key]
            stop = min(end.end_offset, self._first_unsaved(tail_of(key), end))
            if (count := stop - self._first_unsaved(key, end)) > 0 or key in self._uncompared:
                left[key] = count
        return left

    def count_history(self) -> int:
        """Count the older offsets to copy, including a long first backlog that has no tails."""
        left, pending = self.history_left(), self._pending
        is_delayed = pending and pending[-1].time_ms - pending[0].time_ms >= QUIET_MS
        if is_delayed and (self.last_ms < 0 or self._is_partial):
            for key, end in pending[0].ends.items():
                if not is_tail(key):
                    left[key] = max(
                        left.get(key, 0), end.end_offset - self._first_unsaved(key, end)
                    )
        return sum(left.values())

    def start_tails(self) -> bool:
        """Stop waiting for the history that is left; return whether any tail is new."""
        started = {
            key
            for key in self.history_left().keys() - self._with_tails
            if self._local_starts[key] or key in self._backlog_ends
        }
        for key in started:
            self._with_tails.add(key)
            self._drop_pending_below(key, self.ends[key].end_offset)
        return bool(started)

    def review_backlog(self, compacted: Container[int]) -> None:
        """Start or end the tails after local backlogs; call it once per `backlog.WINDOW_S`.

        The ``compacted`` partitions get none, because a gap could hide their tombstones.
        """
        before, self._reviewed = self._reviewed, {
            key: (self._first_unsaved(key, end), end.end_offset)
            for key, end in self.ends.items()
            if key not in compacted
        }  # fmt: skip
        now = {key: each for key, each in self._reviewed.items() if key in before}
        progress = Progress(
            copied=sum(start - before[key][0] for key, (start, _) in now.items()),
            appended=sum(end - before[key][1] for key, (_, end) in now.items()),
            left=sum(end - start for start, end in now.values()),
        )
        wanted = now if wants_tails(progress, has_tails=bool(self._backlog_ends)) else {}
        for key in self._backlog_ends.keys() - wanted.keys():
            self._end_backlog_tail(key)
        for key, (start, _) in wanted.items():
            if start < before[key][1]:
                self._backlog_ends.setdefault(key, before[key][1])
        for key in self._reviewed.keys() - before.keys() - self._with_tails:
            if (tail_end := self._tail_end(key)) > self._reviewed[key][0]:
                self._backlog_ends[key] = tail_end  # continue without a gap after an outage
        if self._backlog_ends:
            self.start_tails()

    def _end_backlog_tail(self, partition_id: int) -> None:
        del self._backlog_ends[partition_id]
        self._with_tails.discard(partition_id)
        self._drop_pending_below(tail_of(partition_id), self.ends[partition_id].end_offset)

    def wanted_ranges(self) -> dict[int, tuple[int, int]]:
        """The ranges to upload next, by the id of a tail or a partition; history comes last."""
        tails = {
            tail_of(key): (start, end.end_offset)
            for key in sorted(self._with_tails)
            if (start := self._first_unsaved(tail_of(key), end := self.ends[key])) < end.end_offset
        }
        unsaved = sorted(self.unsaved_ranges().items(), key=lambda e: e[0] in self._backlog_ends)
        return tails | {key: span for key, span in unsaved if key not in self._uncompared}

    def _is_appendable(self, piece: SavedPiece) -> bool:
        """Whether an uploaded range (a piece) matches the log and follows the saved records.

        Returns False if the log was truncated during the upload, or if retention deleted records
        and the leader has not reported that deletion yet.
        """
        key, partition_id = piece.partition_id, abs(piece.partition_id)
        if partition_id in self._restarted and partition_id in self._drop_epochs:
            return False  # possibly read before a forced promotion dropped records
        end = self.ends.get(partition_id)
        return (
            end is not None
            and key not in self._uncompared
            and piece.base_offset <= self._first_unsaved(key, end)
            and piece.next_offset <= end.end_offset
            and piece.last_epoch == self._epochs[partition_id].epoch_before(piece.next_offset)
        )

    def build_manifest(self, objects: tuple[SavedObject, ...]) -> Manifest | None:
        """Build the next manifest; None if it would be empty.

        The objects are counted as saved from now on. If the manifest cannot be created, the caller
        must discard this ledger.
        """
        if not (objects or (self._pending and self._is_complete(self._pending[0]))):
            return None
        checkpoint = None
        if self.number % STANDING_EVERY == 0:
            checkpoint = Checkpoint(
                dict(self.saved), dict(self._written), self._written_state,
                self.first_ms, self.last_ms, self.exact_ms,
            )  # fmt: skip
        objects = tuple(
            each._replace(pieces=tuple(filter(self._is_appendable, each.pieces)))
            for each in objects
        )
        self._add_objects(objects)
        restore_points = []
        while self._pending and self._is_complete(self._pending[0]):
            restore_points.append(self._pending.popleft())
        self._add_restore_points(restore_points)
        restarted, self._restarted = tuple(sorted(self._restarted)), set()
        return Manifest(
            self.number, self.digest, restarted, objects, tuple(restore_points), checkpoint
        )

    def on_manifest_stored(self, manifest: Manifest, digest: bytes) -> None:
        """Record that `build_manifest`'s result is stored, so its restore points are usable."""
        self.number, self.digest, self.writer = manifest.number + 1, digest, manifest.writer
        for restore_point in manifest.moments:
            if restore_point.is_exact:
                self.exact_ms = restore_point.time_ms
        if manifest.moments:
            self.last_ms = manifest.moments[-1].time_ms
            if self.first_ms < 0:
                self.first_ms = manifest.moments[0].time_ms
        self._is_partial = self._lacks_history and self.exact_ms < self.last_ms

    def reported_times(self) -> ReportedTimes:
        """The times of the stored restore points, as users see them."""
        exact_ms = self.exact_ms
        if self._is_partial:
            return ReportedTimes(min(self.first_ms, exact_ms), exact_ms, exact_ms, self.last_ms)
        return ReportedTimes(self.first_ms, self.last_ms, exact_ms)

    def _is_complete(self, restore_point: RestorePoint) -> bool:
        return all(
            self._first_unsaved(partition_id, end) >= end.end_offset
            for partition_id, end in restore_point.ends.items()
        )
