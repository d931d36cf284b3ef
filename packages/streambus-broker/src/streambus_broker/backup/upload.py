"""Every broker's part in a backup: report where its partitions end, and save given ranges.

The broker does not track upload progress. The controller requests the missing ranges, so no records
are skipped when leadership changes.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING

from streambus_broker.backup.format import DATA, is_tail
from streambus_broker.backup.ledger import UNREADABLE
from streambus_broker.errors import BackupError, RemotePendingError, RemoteReadError
from streambus_broker.log.compaction import NO_EXTENT, CompactionExtent
from streambus_broker.log.remote_reads import when_downloaded
from streambus_broker.network.calls import TimeSlice
from streambus_broker.network.pacer import ReadSlice
from streambus_broker.network.steps import collect_in_steps
from streambus_broker.objects.overlap import Budget, overlap
from streambus_broker.objects.sealing import DamagedObjectError
from streambus_broker.partitions.epoch_history import epoch_history
from streambus_broker.partitions.node import wait_for_commit
from streambus_protocol import (
    BackupCheckRequest,
    BackupCheckResponse,
    BackupEndsRequest,
    BackupEndsResponse,
    BackupPauseRequest,
    BackupPauseResponse,
    BackupSaveRequest,
    BackupSaveResponse,
    EpochStart,
    ErrorCode,
    NamedTuple,
    PartitionEnds,
    SavedObject,
    SavedPiece,
    read_batch_header,
)
from streambus_storage import StorageError

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_broker.backup.repository import Repository
    from streambus_broker.coordinators.commit_pause import CommitGate
    from streambus_broker.objects.sealing import ObjectBuilder
    from streambus_broker.partitions.epochs import LeaderEpochs
    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import Replica
    from streambus_protocol import BackupSpan

_Led = tuple["BackupSpan", "Replica"]
_new_tuple = tuple.__new__  # bypasses the NamedTuple constructor's extra call
_LENGTH, _LENGTH_AT = struct.Struct(">I"), 20
"""Format and position of a batch's length field (``docs/formats/batch.md``)."""
_SHARE_BYTES_MIN = 1024 * 1024
REMOTE_READ_S = 2.0
"""How long an upload reads from tiered storage. Unfinished downloads serve the next upload."""
_History = tuple[tuple[int, ...], tuple[int, ...]]


class _ReportedState(NamedTuple):
    """A partition's state as last reported to the controller.

    Attributes:
        epochs: The leader epoch, and the epoch of the log's last record.
        offsets: The log's start, its high watermark, and its end.
        forgetting_to: Below this offset compaction may have removed tombstones.
        compacted: The extent of the committed compaction mark, unless the log itself holds it.
        tiered: The local start of a tiered log or 0, and whether its older epochs are unknown.
    """

    epochs: tuple[int, int]
    offsets: tuple[int, int, int]
    forgetting_to: int
    compacted: CompactionExtent
    tiered: tuple[int, bool]


def _build_report(
    partition_id: int, now: _ReportedState, history: _History | None
) -> PartitionEnds:
    """Build a partition's report; ``history`` has its leader epochs and their start offsets."""
    starts = None if history is None else tuple(map(EpochStart, *history))
    return PartitionEnds(
        partition_id,
        now.epochs[0],
        *now.offsets,
        starts,
        now.forgetting_to,
        *now.compacted,
        *now.tiered,
    )


class Uploader:
    """Serves the controller's backup requests.

    Args:
        node: This broker.
        commits: Pauses and resumes this broker's transaction commits.
        open_repository: Opens the backup at a URL.

    Attributes:
        saved_bytes: Bytes uploaded since the broker started.
    """

    def __init__(
        self, node: Node, commits: CommitGate, open_repository: Callable[[str], Repository]
    ) -> None:
        self.saved_bytes = 0
        self._node = node
        self._commit_gate = commits
        self._open_repository = open_repository
        self._repository: Repository | None = None
        self._opened_for = node.state.backup
        self._token = 0
        self._is_behind = False  # the last object could not fit all requested ranges
        self._reported: dict[int, _ReportedState] = {}
        self._confirmed: dict[int, _ReportedState] = {}  # the report whose token has come back
        self._histories: dict[int, tuple[int, LeaderEpochs]] = {}  # with the leader epoch
        self._failed_reads: dict[int, tuple[int, str]] = {}  # the remote offset, and the reason

    # --- where partitions end ------------------------------------------------------------------

    async def report_end_offsets(self, request: BackupEndsRequest) -> BackupEndsResponse:
        """Handle BACKUP_ENDS: report the end offsets that have changed.

        All offsets are read in one step; the response is built in time slices.
        """
        node = self._node
        if node.closing or node.is_lease_expired():
            return BackupEndsResponse(
                ErrorCode.NOT_LEADER, "this broker may have lost leadership", 0, ()
            )
        known = self._reported if request.token == self._token else {}
        self._confirmed = known
        self._token = self._token + 1 if self._token else 1 + node.random.getrandbits(60)
        self._reported = {}
        changed: list[tuple[int, _ReportedState, _History | None]] = []
        self._histories = {key: one for key, one in self._histories.items() if key in node.replicas}
        failed_reads, self._failed_reads = self._failed_reads, {}
        token, turn = self._token, TimeSlice(node.server, node.steady_s)
        for partition_id, replica in node.replicas.items():
            if replica.leading is None:
                continue
            log, epochs, before = replica.stored.log, replica.stored.epochs, known.get(partition_id)
            offsets = log.stored_start_offset, log.high_watermark, log.next_offset
            forgetting_to, compacted = log.compaction.forgetting_to, NO_EXTENT
            if log.compaction.marks:
                mark = log.compaction.committed_mark(log.high_watermark)
                compacted = mark.extent if mark.is_beside_log else NO_EXTENT
            now = _new_tuple(
                _ReportedState,
                ((log.leader_epoch, epochs.latest), offsets, forgetting_to, compacted, (0, False)),
            )
            if log.remote:
                is_readable = self._is_readable(replica, failed_reads.get(partition_id))
                found = self._known_epochs(replica) if is_readable or request.saves_tails else None
                if found is None:
                    changed.append((partition_id, now._replace(offsets=(UNREADABLE,) * 3), None))
                    continue
                epochs, now = found[0], now._replace(tiered=(log.local_start_offset, found[1]))
            if now != before:
                starts = None
                if before is None or (before.epochs, before.tiered[1]) != (
                    now.epochs,
                    now.tiered[1],
                ):
                    epochs = epochs if log.remote else self._epochs(replica)
                    starts = tuple(epochs.epochs), tuple(epochs.starts)
                changed.append((partition_id, now, starts))
            self._reported[partition_id] = now
        ends = await turn.run(collect_in_steps(_build_report(*each) for each in changed))
        problem = next((reason for _, reason in self._failed_reads.values() if reason), None)
        return BackupEndsResponse(0, problem, token, tuple(ends))

    def _is_readable(self, replica: Replica, failed_read: tuple[int, str] | None) -> bool:
        """Whether the tier's store supplies a log's epochs, and the batch whose read has failed."""
        log, (offset, reason) = replica.stored.log, failed_read or (-1, "")
        try:
            self._epochs(replica)  # a partial history would look like a diverged log
            if log.stored_start_offset <= offset < log.local_start_offset:
                self._node.store.read(log, offset, 1)
        except RemotePendingError:
            pass
        except RemoteReadError as error:
            reason = error.detail
        else:
            return True
        self._failed_reads[log.partition_id] = offset, reason
        return False

    def _known_epochs(self, replica: Replica) -> tuple[LeaderEpochs, bool] | None:
        """The epochs that need no download, and whether older ones are missing; None for none."""
        with contextlib.suppress(RemotePendingError, RemoteReadError):
            return self._epochs(replica), False
        remote = replica.stored.log.remote
        assert remote is not None, "only a tiered log needs downloads"
        with contextlib.suppress(RemotePendingError, RemoteReadError):
            return epoch_history(replica.stored, remote.last_epoch), True
        return None

    def _epochs(self, replica: Replica) -> LeaderEpochs:
        """A log's leader epochs; a rebuilt replica needs the tier's store once per leadership."""
        stored, log = replica.stored, replica.stored.log
        leader_epoch, epochs = self._histories.get(log.partition_id, (None, stored.epochs))
        if leader_epoch != log.leader_epoch:
            if (epochs := epoch_history(stored)) is stored.epochs:
                return epochs
            self._histories[log.partition_id] = log.leader_epoch, epochs
        for each in zip(stored.epochs.epochs, stored.epochs.starts, strict=True):
            epochs.assign(*each)
        return epochs

    async def pause(self, request: BackupPauseRequest) -> BackupPauseResponse:
        """Handle BACKUP_PAUSE: pause or resume transaction commits."""
        pause_id = -1 - request.broker_id  # a former controller must not end its successor's pause
        if not request.duration_ms:
            self._commit_gate.resume(pause_id)
        elif not await self._commit_gate.pause(request.duration_ms / 1000, pause_id):
            return BackupPauseResponse(ErrorCode.TOO_BUSY, "transaction markers are in flight")
        return BackupPauseResponse(0, None)

    # --- saving --------------------------------------------------------------------------------

    async def save(self, request: BackupSaveRequest) -> BackupSaveResponse:
        """Handle BACKUP_SAVE: upload the requested ranges as one object."""
        try:
            repository = await self._repository_at(request.url)
            node = self._node
            prefix = f"{node.time.latest_ms():014}-{node.config.node_id}"
            builder = repository.begin_object(f"{DATA}/{prefix}-{node.random.getrandbits(48):012x}")
            pieces, failure = await self._collect_batches(request.spans, request.bytes_max, builder)
            code, detail = (failure.code, failure.detail) if failure else (0, None)
            if not pieces:
                return BackupSaveResponse(code, detail, ())
            digest = await repository.finish(builder)
        except BackupError as error:
            return BackupSaveResponse(ErrorCode.INVALID_REQUEST, str(error), ())
        except StorageError as error:
            return BackupSaveResponse(*self._node.storage.record_failure("backup", error), ())
        except OSError as error:
            return BackupSaveResponse(ErrorCode.STORAGE_FAILED, str(error), ())
        self.saved_bytes += builder.size_bytes
        saved = SavedObject(builder.name, builder.size_bytes, digest, tuple(pieces))
        return BackupSaveResponse(code, detail, (saved,))

    async def _repository_at(self, url: str) -> Repository:
        """Open the backup at a URL; check its owner after each start, and with each new key.

        Raises:
            BackupError: The backup belongs to another cluster, or cannot be opened or read.
        """
        repository, backup = self._repository, self._node.state.backup
        if (
            repository is None
            or repository.url != url
            or backup is not self._opened_for
            or repository.has_stale_key()
        ):
            repository = self._open_repository(url)
            await repository.check_owner(self._node.state.cluster.cluster_id)
            self._repository, self._opened_for = repository, backup
        return repository

    async def _collect_batches(
        self, spans: tuple[BackupSpan, ...], bytes_max: int, builder: ObjectBuilder
    ) -> tuple[list[SavedPiece], RemoteReadError | None]:
        """Add committed batches of the partitions that this broker leads, up to ``bytes_max``.

        Local records come first, and records from tiered storage fill the remaining space.

        Returns:
            The added ranges, and the first failed remote read, which stops only its own partition.

        Raises:
            StorageError: A log cannot be read.
        """
        node = self._node
        led = [
            (span, replica)
            for span in spans
            if (replica := node.replicas.get(abs(span.partition_id))) and replica.leading
        ]
        problems = await asyncio.gather(
            *(self._wait_synced(replica, span.stop_offset) for span, replica in led)
        )
        local, remote = list[_Led](), list[_Led]()
        for (span, replica), problem in zip(led, problems, strict=True):
            if problem is None:
                is_remote = _start_of(span, replica) < replica.stored.log.local_start_offset
                (remote if is_remote else local).append((span, replica))
        pace, self._is_behind = ReadSlice(self._node.server.pacer, is_urgent=self._is_behind), False
        pieces = await self._add_local(local, bytes_max, builder, pace)
        if not remote:
            return pieces, None
        older, failure = await self._add_remote(remote, bytes_max, builder, pace)
        return pieces + older, failure

    async def _add_local(
        self, led: list[_Led], bytes_max: int, builder: ObjectBuilder, pace: ReadSlice
    ) -> list[SavedPiece]:
        """Add local batches, without waiting for tiered storage.

        The partitions share the space in proportion to their backlog. So a restore finds several
        partitions in each object, and imports them at the same time.
        """
        pieces: list[SavedPiece] = []
        backlogs = Counter[bool]()  # tails share the whole space, and leave the rest to the others
        for span, _ in led:
            backlogs[is_tail(span.partition_id)] += span.stop_offset - span.start_offset
        for span, replica in led:
            backlog = backlogs[is_tail(span.partition_id)]
            position, leading, log = builder.size_bytes, replica.leading, replica.stored.log
            share = bytes_max * (span.stop_offset - span.start_offset) // max(1, backlog)
            limit = min(bytes_max, position + max(share, _SHARE_BYTES_MIN))
            start = offset = _start_of(span, replica)
            while (
                log.local_start_offset <= offset < span.stop_offset and builder.size_bytes < limit
            ):
                read_bytes = min(pace.read_bytes, limit - builder.size_bytes)
                if (batches := self._read(replica, offset, span.stop_offset, read_bytes)) is None:
                    break
                builder.add(batches)
                offset = _next_offset_after(batches, span.stop_offset)
                await pace.after_read(len(batches))
            self._is_behind |= builder.size_bytes >= limit
            # If leadership changed during the reads, the log may have been truncated.
            if (
                offset > start
                and replica.leading is leading
                and (found := self._known_epochs(replica))
            ):
                piece = (span.partition_id, start, offset, position, builder.size_bytes - position)
                pieces.append(SavedPiece(*piece, found[0].epoch_before(offset)))
        return pieces

    async def _add_remote(
        self, led: list[_Led], bytes_max: int, builder: ObjectBuilder, pace: ReadSlice
    ) -> tuple[list[SavedPiece], RemoteReadError | None]:
        """Add the batches that tiered storage supplies within `REMOTE_READ_S`, for all at once."""
        found: dict[int, tuple[SavedPiece, list[bytes]]] = {}
        failure: RemoteReadError | None = None
        left_bytes = bytes_max - builder.size_bytes

        async def copy(each: _Led) -> None:
            nonlocal failure, left_bytes
            (key, _, stop), replica = each
            start = offset = _start_of(*each)
            leading, parts = replica.leading, list[bytes]()

            def read() -> bytes | None:
                if offset >= stop or left_bytes <= 0 or replica.leading is not leading:
                    return None
                return self._read(replica, offset, stop, min(pace.read_bytes, left_bytes))

            try:
                epochs = await when_downloaded(partial(self._epochs, replica))
                while (batches := await when_downloaded(read)) is not None:
                    parts.append(batches)
                    left_bytes -= len(batches)
                    offset = _next_offset_after(batches, stop)
                    piece = SavedPiece(key, start, offset, 0, 0, epochs.epoch_before(offset))
                    found[key] = piece, parts
                    await pace.after_read(len(batches))
            except RemoteReadError as error:
                failure = failure or RemoteReadError(error.code, error.detail)
                self._failed_reads[key] = offset, error.detail

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REMOTE_READ_S):
                await overlap(copy, led, Budget(bytes_max=bytes_max), _download_bytes)
        self._is_behind |= left_bytes <= 0
        pieces = []
        for piece, parts in found.values():
            pieces.append(piece._replace(position=builder.size_bytes, length=sum(map(len, parts))))
            for batches in parts:
                builder.add(batches)
            await pace.after_read(pieces[-1].length)
        return pieces, failure

    async def _wait_synced(self, replica: Replica, offset: int) -> str | None:
        """Wait until the records reported as committed are synced; return the error, if any.

        In a partition with followers, committed records are already synced. This method does not
        wait for a new leader's high watermark, which may stall for lack of in-sync replicas and
        would then block the whole backup.
        """
        if replica.leading is not None and replica.leading.followers:
            return None
        return await wait_for_commit(self._node, replica, offset)

    def _read(self, replica: Replica, offset: int, stop: int, bytes_max: int) -> bytes | None:
        """Read some batches; None if they were deleted, or the log was truncated meanwhile."""
        log = replica.stored.log
        if replica.leading is None or log.next_offset < stop or offset < log.stored_start_offset:
            return None
        confirmed = self._confirmed.get(log.partition_id)
        confirmed_to = confirmed.forgetting_to if confirmed else 0
        if log.compaction.forgetting_to > max(offset, confirmed_to):
            return None  # the controller must first learn of the removed tombstones
        return self._node.store.read(log, offset, bytes_max, stop_offset=stop)

    # --- testing what was saved ----------------------------------------------------------------

    async def check(self, request: BackupCheckRequest) -> BackupCheckResponse:
        """Handle BACKUP_CHECK: read an object back, and compare it with the logs."""
        saved = request.saved
        try:
            repository = await self._repository_at(request.url)
            body = await repository.read(saved.name, saved.digest)
            compared_bytes = 0
            for piece in saved.pieces:
                replica = self._node.replicas.get(abs(piece.partition_id))
                if replica is not None:
                    compared_bytes += await self._compare(saved.name, replica, piece, body)
        except (BackupError, DamagedObjectError, OSError) as error:
            return BackupCheckResponse(ErrorCode.INVALID_REQUEST, str(error), 0)
        except StorageError as error:
            return BackupCheckResponse(*self._node.storage.record_failure("backup", error), 0)
        return BackupCheckResponse(0, None, compared_bytes)

    async def _compare(
        self, name: str, replica: Replica, piece: SavedPiece, body: bytes | memoryview
    ) -> int:
        """Compare a saved range of batches with the log; return the number of matching bytes.

        The comparison ends where retention or compaction has changed the local log.

        Raises:
            DamagedObjectError: The saved batches differ from the log.
            StorageError: The log cannot be read.
        """
        offset, stop, position = piece.base_offset, piece.next_offset, piece.position
        pace, log = ReadSlice(self._node.server.pacer), replica.stored.log
        while log.local_start_offset <= offset < stop and _log_contains(replica, piece):
            found = self._read(replica, offset, stop, pace.read_bytes)
            if not found:
                break
            if found != bytes(body[position : position + len(found)]):  # views compare slowly
                if replica.stored.log.settings.compacts:
                    break
                where = f"{replica.topic}[{replica.partition}] from offset {offset} on"
                raise DamagedObjectError(name, f"differs from {where}")
            offset, position = _next_offset_after(found, stop), position + len(found)
            await pace.after_read(len(found))
        return position - piece.position


def _start_of(span: BackupSpan, replica: Replica) -> int:
    """The first offset of a range that the log still has; for a tail, that it has on disk."""
    log = replica.stored.log
    first = log.local_start_offset if is_tail(span.partition_id) else log.stored_start_offset
    return max(span.start_offset, first)


def _download_bytes(led: _Led) -> int:
    """Estimate a partition's downloads: reading more partitions than fit would waste them."""
    remote = led[1].stored.log.remote
    return min(remote.size_bytes, _SHARE_BYTES_MIN) if remote else 0


def _log_contains(replica: Replica, piece: SavedPiece) -> bool:
    """Whether the log still contains a saved range of records.

    An unclean election or a link reversal may have truncated the log.
    """
    stored, end = replica.stored, piece.next_offset
    if piece.last_epoch < stored.erased_epoch:  # a forced promotion may have dropped records
        return False
    return end <= stored.log.high_watermark and stored.epochs.epoch_before(end) == piece.last_epoch


def _next_offset_after(batches: bytes, stop_offset: int) -> int:
    """The offset after the last batch; ``stop_offset`` if the rest of the range is empty.

    Cost: reads the length of each batch, on the event loop.
    """
    last = position = 0
    while position < len(batches):
        last = position
        position += _LENGTH.unpack_from(batches, position + _LENGTH_AT)[0]
    return read_batch_header(batches, last).next_offset if batches else stop_offset
