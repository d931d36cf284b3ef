"""One queue in one partition, from its load until this broker loses the partition or the state.

Every event ends in `wake`: a new record, an acknowledgement, a stored change, a timer. The next
loop iteration then expires locks and delays, and serves the waiting fetches in arrival order.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from streambus_broker.config.features import Feature
from streambus_broker.config.scoped import LOCKS_MAX, reset_age_ms
from streambus_broker.config.topics import DELAY_MS_MAX
from streambus_broker.errors import RefusedError, RemotePendingError, RemoteReadError
from streambus_broker.log.delayed_fetch import DelayedFetch
from streambus_broker.log.remote_reads import retry_after_downloads
from streambus_broker.network.calls import TimeSlice
from streambus_broker.queues.batches import BatchReader
from streambus_broker.queues.dead_letters import DeadLetterWriter
from streambus_broker.queues.listing import JobListing
from streambus_broker.queues.pages import ACQUIRED, BLOCKED, DEAD, FAILED, ISOLATED, SUSPECT, UNREAD
from streambus_broker.queues.reclaim import Holders, accept_late, relock, restore_active
from streambus_broker.queues.scanner import LogScanner
from streambus_broker.queues.state import QueueState, lock_lost_error
from streambus_broker.queues.state_store import SUCCESS
from streambus_broker.queues.state_writer import StateWriter
from streambus_broker.queues.waits import allows_shorter_wait, fit_wait_ms
from streambus_protocol import (
    ABANDONED,
    CAPPED_RELEASE,
    AcknowledgeType,
    ErrorCode,
    ListJobsResponse,
    ProtocolError,
    QueueOwner,
    QueuePartitionStatus,
    QueueResult,
    RedrivenPartition,
)
from streambus_storage import StorageError

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from streambus_broker.log.fetch_minimum import FetchMinimum
    from streambus_broker.network.steps import Steps
    from streambus_broker.partitions.replica import Replica
    from streambus_broker.queues.context import QueueContext
    from streambus_broker.queues.scanner import FetchBudget
    from streambus_protocol import Acknowledgement, AcquiredPartition, ListJobsRequest, QueueClaim

_DIRTY_PAGES_MAX = 128
"""With more unstored pages, the partition waits for its writer, so that each change stays small."""
_LOOKAHEAD_RECORDS = 1_000
"""Without fetches, the cursor advances until this many records are available."""
_TIMER_S_MIN, _TIMER_S_MAX = 0.001, 60.0
_CONFIRM_S = 10.0
_TYPES = frozenset(map(int, AcknowledgeType)) | {CAPPED_RELEASE}
_UNSTORED = frozenset({AcknowledgeType.RENEW, AcknowledgeType.RETURN})


class SharePartition:
    """Runs one `QueueState`. Its methods, except `close`, require `is_ready`.

    Attributes:
        owner: Identifies the group, the partition and this load.
        traffic: The byte counters of its topic.
        loaded: Completes when the partition is ready or closed.
        created_s: When the load began.
        closed: The reason for which the partition was closed, or None.
        waiters: For each waiting fetch, a callback that tries to serve it from this partition.
        state: The delivery state.
        writer: Stores the state.
        unread_stored: The commit of the last change to an ordered queue's unread offsets, if any.
    """

    state: QueueState
    writer: StateWriter
    _scanner: LogScanner

    def __init__(
        self, context: QueueContext, replica: Replica, group: str, *, create: bool
    ) -> None:
        self._node = node = context.node
        self._log = log = replica.stored.log
        where = log.partition_id, log.topic, log.partition
        self.owner = QueueOwner(group, *where, log.leader_epoch, node.random.getrandbits(62) + 1)
        self.traffic = log.traffic
        self.loaded: asyncio.Future[None] = node.loop.create_future()
        self.created_s = node.loop.time()
        self.closed: QueueResult | None = None
        self.waiters: dict[Callable[[SharePartition], None], None] = {}
        self.unread_stored: asyncio.Future[QueueResult] | None = None
        self._context = context
        self._replica = replica
        self._leadership = replica.leading, log.setbacks
        self._reader = BatchReader(node.store, log, context.cache)
        self._settings = node.state.scoped_settings.of_group(group)
        self._is_awake = self._is_postponed = self._stores_keys = False
        self._timer: tuple[float, asyncio.TimerHandle] | None = None
        self._new_records: DelayedFetch | None = None
        self._oldest = -1, -1  # the first unfinished offset, and its timestamp
        self._first_available = -1, -1  # its offset, and the time since which it is available
        self._aged = 0, -math.inf  # the offset that `_left_ms` has read last, and its timestamp
        self._tasks: list[asyncio.Task[None]] = []
        self._spawn(lambda: self._load(create=create))

    # --- life ----------------------------------------------------------------------------------

    @property
    def is_ready(self) -> bool:
        """Whether the state is loaded and current. This closes the partition if it is outdated."""
        if (self._replica.leading, self._log.setbacks) != self._leadership:
            self.close(*self._node.partition_error(self._log.topic, self._log.partition))
        if self.closed or not self.loaded.done():
            return False
        settings = self._node.state.scoped_settings.of_group(self.owner.group)
        if settings.order != self._settings.order:
            self.close(ErrorCode.STALE_QUEUE_STATE, "the queue's order has changed")
        elif settings is not self._settings:
            self._settings = settings
            self.state.change_settings(settings.for_queue(self._kind))
        return not self.closed

    def close(self, code: ErrorCode, detail: str) -> None:
        """End all locks, and fail the waiting requests. The next request loads the state again."""
        if self.closed:
            return
        self.closed = QueueResult(code, detail)
        for task in self._tasks:
            task.cancel()
        if self._timer is not None:
            self._timer[1].cancel()
        if self._new_records is not None:
            self._node.waits.remove(self._new_records)
        if self.loaded.done():
            self.writer.fail(self.closed)
            if self._is_deleted():
                self._context.jobs.spawn(self.writer.write_final(self._log.high_watermark))
        else:
            self.loaded.set_result(None)
        for serve in list(self.waiters):
            serve(self)
        self._reader.clear()  # cached batches would keep the log's whole state in memory

    def _is_deleted(self) -> bool:
        topic = self._node.state.topics.get(self.owner.topic)
        found = topic.partitions[self.owner.partition :][:1] if topic else ()
        return all(each.partition_id != self.owner.partition_id for each in found)

    def _fail(self, error: Exception) -> None:
        if isinstance(error, RefusedError):
            self.close(error.code, error.detail)
        elif isinstance(error, StorageError):
            self.close(*self._node.storage.record_failure("read", error))
        else:
            self._node.cluster_logger.error(
                "queue",
                "a queue failed",
                category="internal",
                group=self.owner.group,
                error=error,
                sparse=True,
            )
            self.close(ErrorCode.INTERNAL, ErrorCode.INTERNAL.advice)

    def _spawn(self, work: Callable[[], Coroutine[None, None, None]]) -> None:
        async def run() -> None:
            try:
                await work()
            except Exception as error:  # noqa: BLE001 - one queue must not stop the broker
                self._fail(error)

        self._tasks.append(self._context.jobs.spawn(run()))

    async def _load(self, *, create: bool) -> None:
        context, node, store = self._context, self._node, self._context.store
        if not self._log.transactions.is_complete:
            raise RefusedError(*self._log.incomplete_state_error())
        part = await store.read(self.owner, 0, create=create)
        self._kind, time_slice = part.kind, TimeSlice(node.server, node.steady_s)
        self.state = state = QueueState(
            self._settings.for_queue(part.kind),
            part.progress,
            lambda *ends: self._scanner.count_empty(*ends),
            self._fit_wait_ms,
            node.time.steps,
        )
        self._holders = Holders(part.holders)
        self.writer = StateWriter(node, self._replica, store, self.owner, state, self._holders)
        self._scanner = LogScanner(context, self._log, state, self._reader, lambda _: self.wake())
        self._letters = DeadLetterWriter(context, self.owner, state, self._reader, self.writer)
        if context.now_ms() < 0:
            raise RefusedError(
                ErrorCode.OFFSET_NOT_AVAILABLE, "the cluster's time is not known yet"
            )
        if state.cursor < 0 and part.is_new:
            state.cursor = self._log.earliest_offset
        elif state.cursor < 0:
            # The earliest plausible time, so that a clock that has jumped ahead skips no records.
            now_ms = node.time.mocked_ms() or node.time.latest_ms() - node.time.doubt_ms()
            await node.server.pacer.before_read()
            start = await retry_after_downloads(lambda: time_slice.run(self._start_offset(now_ms)))
            self._scanner.start_at(start)
        state.cursor = min(state.cursor, self._log.next_offset)
        while True:
            for page in part.pages:
                state.load(page, node.time.last_active_ms())
                await time_slice.yield_if_expired()
            if not part.has_more:
                break
            part = await store.read(self.owner, part.pages[-1].number + 1, create=False)
        self._spawn(lambda: self.writer.run(self.wake))
        is_ordered = state.settings.order == "key"
        # A running record is still stored with its delay, and cannot be reclaimed while it waits.
        releases = is_ordered or part.holders
        while releases and not state.release_due(context.now_ms(), is_loading=True):
            await time_slice.yield_if_expired()
        if is_ordered:
            await node.server.pacer.before_read()
            await self._load_keys(time_slice)
            await time_slice.run(state.restore_order())
            self._store_keys()
        if self.writer.is_dirty:
            await asyncio.shield(self.writer.flush())
        self._spawn(self._letters.run)
        self._holders.begin_grace(node.session_clock.now_s(), state.settings.lock_duration_ms)
        self.loaded.set_result(None)
        self.wake()

    async def _load_keys(self, time_slice: TimeSlice) -> None:
        while True:
            try:
                return await time_slice.run(self._scanner.load_keys())
            except RemotePendingError as pending:
                await asyncio.wait([pending.done])

    def _store_keys(self) -> None:
        """Keep the keys of a tiered topic with the state, so that a load needs no remote record."""
        is_supported = self._node.state.cluster.level >= Feature.QUEUE_KEYS.level
        if self.state.settings.order == "key" and is_supported and self._node.is_tiered(self._log):
            self.state.table.store_keys()
            self._stores_keys = True

    @property
    def keyed_backlog(self) -> int:
        """The available and blocked records whose keys are stored with the state."""
        return self.state.available + self.state.table.counts[BLOCKED] if self._stores_keys else 0

    def read_keys_ahead(self, count_max: int) -> int:
        """Have an ordered queue read uploaded records while they are local; return how many.

        A local job with a key can pass only those remote jobs whose keys are known.
        """
        log, cursor, count = self._log, self.state.cursor, 0
        is_local = log.local_start_offset <= cursor
        if self._stores_keys and log.remote and is_local and not self._scanner.limit:
            count = max(0, min(log.remote.end_offset - cursor, count_max))
        self._scanner.scan_to = cursor + count
        return count

    def _start_offset(self, now_ms: int) -> Steps[int]:
        reset, leading = self.state.settings.auto_offset_reset, self._replica.leading
        if reset == "earliest":
            return self._log.earliest_offset
        if leading is None or leading.watermark_may_lag():
            raise RefusedError(ErrorCode.OFFSET_NOT_AVAILABLE, "the leader is new; try again")
        end = self._scanner.end_offset
        if (age_ms := reset_age_ms(reset)) is not None:
            since_ms = max(0, now_ms - age_ms)
            if found := (yield from self._node.store.find_timestamp(self._log, since_ms)):
                return found[0]
        return end

    # --- events --------------------------------------------------------------------------------

    def wake(self) -> None:
        """Expire locks and delays, and serve the waiting fetches, in the next loop iteration."""
        if not self._is_awake:
            self._is_awake = True
            self._node.loop.call_soon(self._dispatch)

    def check(self) -> None:
        """Periodically store the cursor, notice a deletion, free batches, apply retention."""
        self._store_keys()
        if self.writer.is_dirty or self._node.loop.time() - self.writer.stored_s > _CONFIRM_S:
            self.writer.flush()
        self._reader.evict_before(self.state.progress.start_offset)
        self.wake()

    def look_ahead(self) -> None:
        """Find more unread offsets that must count neither as available nor as expired."""
        with suppress(StorageError, ProtocolError):  # the delivery of the records reports it
            self._scanner.look_ahead()

    def add_waiter(self, serve: Callable[[SharePartition], None]) -> None:
        """Call back whenever records may be available, and when the partition closes."""
        self.waiters[serve] = None
        self._watch_log()

    def _watch_log(self) -> None:
        if self.waiters and (self._new_records is None or self._new_records.is_completed):
            self._new_records = DelayedFetch(self._dispatch, (self._log.partition_id,))
            self._node.waits.add(self._new_records)

    @property
    def must_wait_to_read(self) -> bool:
        """Whether its records may be on the disk, while the read budget is spent."""
        store = self._node.store
        return (
            store.budget.is_spent
            and self.is_ready
            and not store.is_cached(self._log, self.state.progress.start_offset)
        )

    def _postpone_dispatch(self) -> bool:
        """Leave the dispatch to a slice of the pacer if it must wait; return whether it must."""
        if (must_wait := self.must_wait_to_read) and not self._is_postponed:
            self._is_postponed = True
            self._node.server.pacer.defer(partial(self._dispatch, has_slice=True))
        return must_wait

    def _dispatch(self, *, has_slice: bool = False) -> None:
        self._is_awake = False
        self._is_postponed &= not has_slice
        if not self.is_ready or (not has_slice and self._postpone_dispatch()):
            return
        state = self.state
        self._advance(1 if self.waiters else _LOOKAHEAD_RECORDS)
        for serve in list(self.waiters):
            if not (state.free_locks and (state.available or self._advance(1))):
                break
            serve(self)
            if serve not in self.waiters and self.waiters and self._postpone_dispatch():
                break
        self._watch_log()

    def _advance(self, wanted: int) -> bool:
        """Expire locks, delays and deleted records, and scan; return whether any is available."""
        state, now_s = self.state, self._node.session_clock.now_s()
        self._holders.expire(now_s)
        if state.lock_deadline_s <= now_s:
            state.expire_locks(now_s, self._context.failure_time_ms())
            self.writer.flush()
        if state.table.counts[FAILED]:
            self._letters.wanted.set()
        if self.closed or self.writer.problem or len(state.table.dirty) > _DIRTY_PAGES_MAX:
            self.writer.flush()
            return False
        unread, now_ms = state.unread_position, self._context.now_ms()
        may_pass = not (state.settings.order == "key" and self._holders.is_in_grace)
        try:
            is_current = state.expire_before(self._log.earliest_offset, now_ms)
            # Due records go first: a later record of the same key must not overtake them.
            is_done = (
                is_current
                and state.release_due(now_ms)
                and self._scanner.scan(wanted, now_ms, may_pass=may_pass)
            )
        except StorageError as error:
            self._fail(error)
            return False
        if state.unread_position != unread:
            self.unread_stored = self.writer.flush()
        elif state.has_finished_keys:
            self.writer.flush()
        due_s = now_s + (state.table.next_due_ms() - now_ms) / 1000
        due_s = min(due_s, state.lock_deadline_s, self._holders.grace_until_s)
        self._wake_at(due_s if is_done else now_s)
        return is_current and state.available > 0

    def _wake_at(self, at_s: float) -> None:
        if at_s < (math.inf if self._timer is None else self._timer[0] - _TIMER_S_MIN):
            if self._timer is not None:
                self._timer[1].cancel()
            now_s = self._node.session_clock.now_s()
            delay_s = min(max(at_s - now_s, _TIMER_S_MIN), _TIMER_S_MAX)
            self._timer = now_s + delay_s, self._node.loop.call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._dispatch()

    # --- requests ------------------------------------------------------------------------------

    def reaches(self, minimum: FetchMinimum, owner: object, bytes_max: int) -> bool:
        """Count the bytes from the first available record on; return whether to stop waiting."""
        if self.is_ready and self._advance(1):
            found = self.state.next_range(owner, 1, takes_suspect=True)
            if found is not None and self._node.store.is_pending(self._log, found.start):
                found = self.state.next_range(owner, 1, offset_min=self._log.local_start_offset)
            return found is not None and minimum.is_reached(self._log, found.start, bytes_max)
        return bool(self.closed)

    def acquire(self, owner: object, budget: FetchBudget) -> AcquiredPartition | None:
        """Lock and read records for a fetch. A storage error closes the partition."""
        state = self.state
        if not (state.available or self._has_unread(self._log.high_watermark)):
            return None
        wanted = min(budget.records + budget.extra_records, state.free_locks)
        if self._node.is_lease_expired() or not self._advance(wanted):
            return None
        if not self._holders.may_deliver(owner):
            return None
        tracked = sum(state.table.counts)
        try:
            acquired = self._scanner.acquire(owner, budget)
        except StorageError as error:
            self._fail(error)
            return None
        has_skipped_compacted = sum(state.table.counts) < tracked
        self._wake_at(0 if has_skipped_compacted else state.lock_deadline_s)
        return acquired

    def _has_unread(self, stop: int) -> bool:
        """Whether the cursor is before an offset, or has passed records without reading them."""
        return self.state.cursor < stop or self.state.table.counts[UNREAD] > 0

    def add_holder(self, owner: object, holder_id: int, *, has_reclaimed: bool) -> None:
        """Note the fetch of a member that can reclaim locks."""
        if self._holders.add(owner, holder_id, has_reclaimed=has_reclaimed):
            self.check()

    def check_claim(self, claim: QueueClaim) -> bool | None:
        """Whether the log has a claimed record; None until the queue has read that far."""
        state, offset = self.state, claim.offset
        if not 0 <= offset < self._log.next_offset:
            return offset < 0
        try:
            batch = self._reader.batch_from(offset, offset + 1)
        except RemotePendingError, RemoteReadError:
            return None
        except StorageError as error:
            self._fail(error)
            return None
        if batch is None or batch.checksum_at(offset) != claim.checksum:
            return False
        if offset >= state.cursor and self._holders.is_in_grace:  # the stored cursor lags
            self._advance(state.available + offset + 1 - state.cursor)
            return offset < state.cursor or bool(self._scanner.limit) or None
        return True

    def check_acknowledgement(self, owner: object, ack: Acknowledgement) -> None:
        """Check that `acknowledge` would succeed now.

        Raises:
            RefusedError: It is malformed or stale, or its delay is too long.
        """
        self._validate(ack)
        self.state.check_locks(owner, ack)

    def _validate(self, ack: Acknowledgement) -> None:
        if not (0 <= ack.start < ack.stop and ack.type in _TYPES):
            detail = "an acknowledgement needs at least one offset, and a known type"
            raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
        if ack.delay_ms != -1 and (ack.type, ack.delay_ms) != (AcknowledgeType.RELEASE, ABANDONED):
            kept_ms = self._log.settings.age_ms_max - 1
            if 0 < ack.delay_ms <= kept_ms and ack.type != CAPPED_RELEASE:
                kept_ms = self._left_ms(ack.start, ack.delay_ms)
            limit_ms = max(0, min(DELAY_MS_MAX, kept_ms))
            if not 0 <= ack.delay_ms <= limit_ms:
                detail = f"the delay is {ack.delay_ms} ms; the topic's retention allows {limit_ms}"
                raise RefusedError(ErrorCode.INVALID_DELAY, detail)

    def _left_ms(self, offset: int, wanted_ms: int) -> float:
        """A record's remaining retention, or a lower bound of it that covers ``wanted_ms``.

        The record counts as new if it cannot be read now, or while the time is mocked. A time that
        is in doubt may shorten a wait, but gives up no record.
        """
        time, retention_ms = self._node.time, self._log.settings.age_ms_max
        kept_ms, now_ms = retention_ms - 1, time.now_ms()
        if kept_ms == math.inf or time.mocked_ms():
            return kept_ms
        known, timestamp_ms = self._aged  # later records expire no earlier
        if offset < known or timestamp_ms + kept_ms < now_ms + wanted_ms:
            timestamp_ms = now_ms
            with suppress(StorageError, RemotePendingError, RemoteReadError):
                batch = self._reader.batch_from(offset, min(offset + 1, self.state.cursor))
                if batch is not None:
                    _, timestamp_ms = self._aged = offset, batch.retention_timestamp_ms
        if not allows_shorter_wait(timestamp_ms + kept_ms - now_ms, retention_ms):
            now_ms = time.earliest_ms() or 0
        return kept_ms - max(0, now_ms - timestamp_ms)

    def _fit_wait_ms(self, offset: int, wait_ms: int) -> int | None:
        return fit_wait_ms(wait_ms, self._left_ms(offset, wait_ms), self._log.settings.age_ms_max)

    def acknowledge(self, owner: object, ack: Acknowledgement) -> None:
        """Apply an acknowledgement in memory.

        Raises:
            RefusedError: As for `check_acknowledgement`, unless a holder can reclaim the locks.
        """
        self._validate(ack)
        if not self.state.holds(owner, ack.start, ack.attempt, ack.stop - ack.start):
            if not self._reclaim(owner, ack):
                raise lock_lost_error(ack)
            if ack.type == AcknowledgeType.ACCEPT:
                return
        if (ack.type, ack.delay_ms) == (CAPPED_RELEASE, -1):
            ack = ack._replace(delay_ms=DELAY_MS_MAX)
        waits = ack.type == AcknowledgeType.RELEASE or ack.delay_ms > 0
        now_ms = self._context.failure_time_ms() if waits else 0
        self.state.acknowledge(ack, self._node.session_clock.now_s(), now_ms)
        self.wake()

    def _reclaim(self, owner: object, ack: Acknowledgement) -> bool:
        """Accept records that an owner has not locked, or else lock them; False if it may not."""
        if owner not in self._holders or ack.stop - ack.start > LOCKS_MAX:
            return False
        self.wake()
        if self._holders.is_in_grace:
            restore_active(self.state, ack)
        if ack.type == AcknowledgeType.ACCEPT:
            return accept_late(self.state, owner, ack)
        return relock(self.state, owner, ack, self._node.session_clock.now_s())

    def confirm(self, ack: Acknowledgement) -> QueueResult | asyncio.Future[QueueResult]:
        """The result of an applied acknowledgement.

        Without a lease, only the coordinator knows whether another leader has ended the locks.
        """
        if ack.type in _UNSTORED and ack.delay_ms <= 0 and not self._node.is_lease_expired():
            return SUCCESS
        return self.writer.flush()

    def await_reclaim(self, owner: object) -> None:
        """Deliver nothing until a session's member has reclaimed its locks in a new session."""
        now_s = self._node.session_clock.now_s()
        self._holders.await_reclaim(owner, now_s, self.state.settings.lock_duration_ms)

    def remove_owner(self, owner: object, *, is_clean: bool) -> None:
        """End the locks of a session."""
        self._holders.remove(owner, is_clean=is_clean)
        self.state.remove_owner(owner, self._context.failure_time_ms(), is_clean=is_clean)
        self.check()

    async def redrive(self, *, dry_run: bool) -> RedrivenPartition:
        """Make the dead records available again. After an error, a repeat redrives the rest."""
        state, count = self.state, 0
        self._advance(0)
        totals, dead = state.progress.totals, state.table.counts[DEAD]
        unavailable = totals.dead_lettered + totals.given_up - totals.redriven - dead
        bases = [] if dry_run else sorted(state.table.by_state[DEAD], reverse=True)
        while bases:
            step, time_slice = 0, TimeSlice(self._node.server, self._node.steady_s)
            for _ in range(min(len(bases), _DIRTY_PAGES_MAX)):
                step += state.redrive(bases.pop())
                if time_slice.is_expired:
                    break
            if (result := await asyncio.shield(self.writer.flush())).error:
                return RedrivenPartition(*result, count, unavailable)
            count += step
        return RedrivenPartition(0, None, dead if dry_run else count, unavailable)

    @property
    def has_suspects(self) -> bool:
        """Whether a record is available that may have crashed its earlier members."""
        return bool(self.state.table.counts[SUSPECT]) and not self.closed

    @property
    def isolated_count(self) -> int:
        """How many suspects could have their last attempt now."""
        return 0 if self.closed or self.writer.problem else self.state.table.counts[ISOLATED]

    @property
    def limit(self) -> str:
        """The limit that keeps records from members now, or an empty string."""
        state, has_unread = self.state, self._has_unread(self._scanner.end_offset)
        if not state.free_locks and (state.available or has_unread):
            return "locks"
        return self._scanner.limit if has_unread and not state.available else ""

    @property
    def remote_error(self) -> RemoteReadError | None:
        """The failure of tiered storage that keeps records from members now, if any."""
        is_waiting = self.state.available or self._has_unread(self._log.local_start_offset)
        return self._scanner.remote_error if is_waiting else None

    def status(self) -> QueuePartitionStatus:
        """Describe the partition."""
        self._advance(_LOOKAHEAD_RECORDS)
        state, counts, progress = self.state, self.state.table.counts, self.state.progress
        end = max(self._log.high_watermark, state.cursor)
        unread = state.count_unread(self._scanner.end_offset)
        unstable = state.count_unread(end) - unread
        unread += counts[UNREAD]
        limit = self.limit or ("remote" if self._scanner.waits_for_store else "")
        oldest_ms = self._timestamp_ms(progress.start_offset, end)
        return QueuePartitionStatus(
            self._log.topic, self._log.partition, 0, None, progress.start_offset, end,
            state.available + unread, counts[ACQUIRED], state.waiting, counts[BLOCKED] + unstable,
            counts[FAILED], counts[DEAD], progress.totals, oldest_ms,
            progress.expired_ms, limit, self.writer.problem or self._letters.problem,
            unstable, counts[SUSPECT] + counts[ISOLATED], self._available_ms(),
        )  # fmt: skip

    async def list_jobs(self, request: ListJobsRequest) -> ListJobsResponse:
        """List records of one state; the request has passed `listing.check_listing`."""
        self._advance(_LOOKAHEAD_RECORDS)
        node, listing = self._node, JobListing(self.state, self._scanner, self._reader, request)
        time_slice = TimeSlice(node.server, node.steady_s)
        try:
            for download in listing.collect(node.session_clock.now_s(), self._context.now_ms()):
                if download is not None:
                    await asyncio.wait([download])
                await time_slice.yield_if_expired()
                if not self.is_ready:
                    break
        except RemoteReadError as error:
            return ListJobsResponse(error.code, error.detail, (), -1)
        except StorageError as error:  # the members keep their locks
            return ListJobsResponse(*node.storage.record_failure("read", error), (), -1)
        if self.closed:
            return ListJobsResponse(*self.closed, (), -1)
        return ListJobsResponse(0, None, tuple(listing.jobs), listing.next_offset)

    def _available_ms(self) -> int:
        """Since when the first available record has been due; -1 if there is none."""
        offset = self.state.first_available()
        if offset is None:
            return -1
        if offset != self._first_available[0]:
            try:
                batch = self._reader.batch_from(offset, offset + 1)
                since_ms = -1 if batch is None else self._scanner.available_ms(batch, offset)
            except StorageError, RemotePendingError, RemoteReadError:  # its delivery reports it
                return -1
            self._first_available = offset, since_ms
        return self._first_available[1]

    def _timestamp_ms(self, offset: int, end: int) -> int:
        if offset < end and offset != self._oldest[0]:
            try:
                batch = self._reader.batch_from(offset, offset + 1)
            except StorageError, RemotePendingError, RemoteReadError:  # its delivery reports it
                return -1
            self._oldest = offset, -1 if batch is None else batch.header.max_timestamp_ms
        return self._oldest[1] if offset < end else -1
