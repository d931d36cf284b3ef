"""Serves a fetch in a consumer's session: reads changed (due) partitions, and waits for more.

Rules:

- Partitions are read in the order in which they became ready. Those that do not fit into a
  response come first in the next one.
- The due partitions share a response equally, in whole batches.
- A sessionless Kafka client chooses the order itself (KIP-74). For it, the two rules above apply
  only if the broker's limit on a response is lower than the client's.
- A fetch yields to the event loop between partitions: see `network.scheduler`.
- A fetch shrinks, or waits, when memory is short: see `network.memory`.
- A partition that waits for a download is idle; the end of the download makes it due.
- A session keeps one timer across its requests. Most waits end long before their deadline.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Protocol

from streambus_broker.log.delayed_fetch import DelayedFetch
from streambus_broker.log.fetch_minimum import FetchMinimum
from streambus_broker.network.calls import DeferredResponse
from streambus_broker.network.steps import Steps, run_to_completion
from streambus_broker.partitions.consumer_sessions import NO_REPLICA
from streambus_broker.requests.backlog_pacing import backlog_slice_s
from streambus_protocol import ErrorCode, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from streambus_broker.network.calls import Call
    from streambus_broker.partitions.consumer_sessions import (
        CachedPartition,
        ConsumerSession,
        FetchPosition,
        FetchResult,
    )
    from streambus_broker.partitions.node import Node
    from streambus_broker.requests.backlog_pacing import BacklogPacer
    from streambus_protocol import FetchPartition, FetchRequest

_NO_ROOM = -1  # no more batches fit, not even a first batch that may exceed the size limits
_READ_ERRORS = (ErrorCode.STORAGE_FAILED, ErrorCode.CORRUPT_BATCH)
_UNREADABLE = (-1, -1, -1)
"""The offsets of a partition whose last result was one of `_READ_ERRORS`.

A repeated error does not end a long poll, because most Kafka clients retry without a backoff.
"""
_RESPONSE_BYTES = 4 * 1024 * 1024
"""The maximum size of a fetch response, unless the consumer's minimum fetch size is larger.

The limit exists because copying a response blocks the event loop.
"""
_SHARE_BYTES_MIN = 128 * 1024


class SessionFetch(NamedTuple):
    """A fetch request whose partition changes have already been applied to its fetch session.

    Attributes:
        partitions: A partition of each topic that is new in the session, to be authorized.
    """

    wait_max_ms: int
    bytes_min: int
    bytes_max: int
    partitions: Sequence[FetchPartition]
    session: ConsumerSession


class Reader(Protocol):
    """Reads partitions, and keeps the counters: see `requests.fetch.FetchApi`."""

    bytes_max: int
    record_bytes: int
    pacer: BacklogPacer
    delayed_count: int

    def read_partition(
        self, wanted: FetchPosition, room_bytes: int, request: ConsumerSession, first: bool
    ) -> FetchResult:
        """Read one partition."""


class PendingFetch:
    """One request of a session, from its arrival to its response."""

    __slots__ = (
        "_call",
        "_changes",
        "_deferred",
        "_is_capped",
        "_lacks_memory",
        "_minimum",
        "_node",
        "_omitted",
        "_queued_at_s",
        "_reader",
        "_remaining_bytes",
        "_request",
        "_respond_now",
        "_results",
        "_session",
        "_share_bytes",
        "_size_bytes",
        "_unread",
        "deadline_s",
    )  # fmt: skip
    _results: dict[CachedPartition, Any]
    _omitted: dict[CachedPartition, None]

    def __init__(
        self,
        node: Node,
        reader: Reader,
        session: ConsumerSession,
        call: Call,
        request: FetchRequest | SessionFetch,
    ) -> None:
        self._node = node
        self._reader = reader
        self._session = session
        self._call = call
        self._request = request
        self._deferred: DeferredResponse | None = None
        self._lacks_memory = False
        self._queued_at_s = math.inf
        self._unread: list[CachedPartition] = []
        wait_ms = min(request.wait_max_ms, node.config.fetch_wait_ms_max)
        self.deadline_s = session.used_s + wait_ms / 1000

    def start(self, changes: Steps[bool] | None = None) -> Any:
        """Return the response's message; None if it is sent later.

        Args:
            changes: Applies the request to the session, and returns True if the response must be
                sent without waiting for records.
        """
        self._changes = changes
        self._respond_now = not self._request.wait_max_ms
        response, read_s = None, min(self._session.paced_until_s, self.deadline_s)
        if read_s > self._session.used_s:
            self._node.loop.call_at(read_s, self._resume)
        else:
            response = self._run_slice()
        if response is None:
            self._deferred, self._session.poll = DeferredResponse(self._call), self
        return response

    def wake(self) -> None:
        """End the long poll because enough data arrived, a partition moved, or it timed out."""
        session = self._session
        if session.poll is self and session.wait is not None:
            self._end_wait()
            is_authorized = session.access == session.connection.access
            self._continue(self._run_slice if is_authorized else self._finish_early)

    def interrupt(self) -> None:
        """Respond now, without reading more records."""
        self._end_wait()
        self._continue(self._finish_early)

    def _start_read_pass(self) -> list[CachedPartition]:
        """Start a read pass: dequeue the partitions to read, and return them in reverse order.

        A partition that changes afterwards is queued again.
        """
        node, session = self._node, self._session
        has_lapsed, now_s = node.is_lease_expired(), node.loop.time()
        if has_lapsed or now_s >= session.recheck_s:
            session.recheck(now_s, everything=has_lapsed)
        _, bytes_min, bytes_max = self._request[:3]
        bytes_max = min(bytes_max, self._reader.bytes_max, _RESPONSE_BYTES + max(bytes_min, 0))
        self._remaining_bytes = self._share_bytes = bytes_max
        self._is_capped = bytes_max < self._request.bytes_max
        shares = self._is_capped or not session.follows_request_order
        if shares and bytes_min <= 1 < len(session.due):  # shares could undershoot bytes_min
            self._share_bytes = max(bytes_max // len(session.due), _SHARE_BYTES_MIN)
        self._unread, session.due = [*reversed(session.due)], {}
        self._results, self._omitted, self._size_bytes = {}, {}, 0
        if self._call.withholds_records:
            self._remaining_bytes = _NO_ROOM
        self._respond_now |= node.closing
        session.begin_response()
        return self._unread

    def _run_slice(self) -> Any:
        """Read partitions until the time slice ends.

        Then queue for another time slice, wait for more records, or return the response message.
        """
        node, turns = self._node, self._node.server.scheduler
        flow = self._call.connection.flow
        stop_s = turns.begin(flow)
        try:
            if not self._apply_changes() or (stop_s is None and self._session.due):
                turns.defer(flow, self._resume)
                return None
            tree_reads, began_s = node.store.tree_reads, node.steady_s()
            unread = self._unread or self._start_read_pass()
            if unread:
                self._fit_memory()
            while unread:
                self._read(unread.pop())
                if not unread:
                    break
                now_s, is_backlog = node.steady_s(), node.store.tree_reads > tree_reads
                if (
                    stop_s is None
                    or now_s >= stop_s
                    or (
                        is_backlog
                        and now_s - began_s >= backlog_slice_s(began_s - self._queued_at_s)
                    )
                ):
                    self._queued_at_s = now_s
                    self._call.connection.account.charge(self, self._size_bytes)
                    (self._reader.pacer if is_backlog else turns).defer(flow, self._resume)
                    return None
        finally:
            if stop_s is not None:
                turns.end()
        return self._finish()

    def _fit_memory(self) -> None:
        """Shrink the rest of the response to what the memory budget allows now."""
        room_bytes = self._call.connection.account.room_bytes()
        if room_bytes < self._remaining_bytes or room_bytes == self._remaining_bytes == 0:
            self._remaining_bytes = room_bytes - self._size_bytes if room_bytes else _NO_ROOM
            self._is_capped = True
            self._lacks_memory = not (room_bytes or self._size_bytes)

    def _apply_changes(self) -> bool:
        """Apply some of the request's changes to the session; return whether all are applied."""
        if self._changes is not None:
            try:
                next(self._changes)
            except StopIteration as done:
                self._changes = None
                self._respond_now |= done.value
        return self._changes is None

    def _finish_early(self) -> Any:
        if self._changes is not None:
            run_to_completion(self._changes)
        unread = self._unread or self._start_read_pass()
        self._remaining_bytes = _NO_ROOM
        while unread:
            self._read(unread.pop())
        return self._finish()

    def _finish(self) -> Any:
        """After reading: wait for more, or return the response's message."""
        session, found, account = self._session, self._results, self._call.connection.account
        if account.size_bytes:
            account.charge(self, 0)
        waits = (
            self._size_bytes < self._request.bytes_min
            and (self._remaining_bytes > 0 or self._lacks_memory)
            and not self._respond_now
            and (not self._has_enough() or (self._lacks_memory and bool(self._omitted)))
        )
        if session.follows_request_order:
            session.owed = self._omitted if self._is_capped and self._remaining_bytes <= 0 else {}
        if self._omitted:
            session.due = self._omitted | session.due
        if waits:
            for entry in found:
                session.due[entry] = entry.offsets = None
            found.clear()
            self._wait()
            if self._lacks_memory and self._omitted:
                account.waiters[self.wake] = None
            return None
        self._reader.record_bytes += self._size_bytes
        session.poll = None
        for entry in found:
            session.suspend(entry)
        for entry, update in session.updates.items():
            found.setdefault(entry, update)
        session.updates.clear()
        return session.response(found)

    def _has_enough(self) -> bool:
        """Count the partitions that have records, or that changed between time slices."""
        node, session = self._node, self._session
        limits = self._request.bytes_min, self._size_bytes + self._remaining_bytes
        self._minimum = FetchMinimum(node.store, *limits, session.committed)
        for entry in session.due:
            log = node.logs.get(entry.wanted[:2])
            if log is None or log is not entry.log or not log.leads or self._count(entry):
                return True
        return any(map(self._count, self._results))

    def _is_satisfied(self, partition_id: int) -> bool:
        return self._count(self._node.waits.sessions.by_partition[partition_id][self._session])

    def _count(self, entry: CachedPartition) -> bool:
        if entry.offsets is _UNREADABLE:
            return False
        log, wanted = entry.log, entry.wanted
        return log is None or self._minimum.is_reached(log, wanted[2], wanted[4])

    def _read(self, entry: CachedPartition) -> None:
        """Read a partition, and classify it: in the response, omitted for lack of room, or idle."""
        session, wanted, room_bytes = self._session, entry.wanted, self._remaining_bytes
        read_bytes = room_bytes if room_bytes < self._share_bytes else self._share_bytes
        result = self._reader.read_partition(wanted, read_bytes, session, room_bytes >= 0)
        error, _, end, start, batches, replica, next_offset = result
        if error or replica != NO_REPLICA:
            self._respond_now |= error not in _READ_ERRORS or entry.offsets is not _UNREADABLE
            self._results[entry] = session.convert(entry, result)
            entry.offsets = _UNREADABLE if error in _READ_ERRORS else None
            return
        topic, partition, offset, _, bytes_max = wanted
        log = self._node.logs[topic, partition]
        if log is not entry.log:
            session.subscribe(entry, log)
        known, entry.offsets = entry.offsets, (end, start, log.high_watermark)
        size_bytes = len(batches)
        fits = not self._size_bytes or room_bytes >= size_bytes <= bytes_max
        if fits and (batches or next_offset >= 0) and (converted := session.convert(entry, result)):
            self._results[entry] = converted
            self._size_bytes += size_bytes
            self._remaining_bytes -= size_bytes
            if next_offset >= 0:
                self._respond_now = True
            return
        if known != entry.offsets:
            result = (0, None, end, start, b"", NO_REPLICA, -1)
            session.updates[entry] = session.convert(entry, result)
        if offset < end and not self._node.store.is_pending(log, offset):
            self._omitted[entry] = None
            if batches:  # later partitions may fit; the charge bounds the wasted reads
                self._respond_now = True
                self._remaining_bytes = _NO_ROOM if fits else max(room_bytes - size_bytes, _NO_ROOM)

    def _resume(self) -> None:
        node, session = self._node, self._session
        if session.poll is not self:
            return
        if node.closing or session.access != session.connection.access:
            self.interrupt()
        else:
            self._continue(self._run_slice)

    def _wait(self) -> None:
        node, session = self._node, self._session
        session.wait = DelayedFetch(self.wake, self._is_satisfied, ())
        node.waits.add(session.wait)
        self._reader.delayed_count += 1
        if session.timer is None or session.timer_s > self.deadline_s:
            _set_timer(node, session, self.deadline_s)

    def _end_wait(self) -> None:
        if self._lacks_memory:
            self._call.connection.account.waiters.pop(self.wake, None)
        if self._session.wait is not None:
            self._node.waits.remove(self._session.wait)
        self._session.wait, self._respond_now = None, True

    def _continue(self, step: Callable[[], Any]) -> None:
        """Proceed with a deferred request, and send its response once that is ready."""
        deferred = self._deferred
        assert deferred is not None
        try:
            if not deferred.is_gone:
                if (response := step()) is not None:
                    deferred.respond(response)
                return
        except Exception as error:  # noqa: BLE001 - one bad response must not affect others
            self._node.server.log_unexpected(self._call.api, error)
            self._call.connection.abort()
        self._session.poll = None
        deferred.drop()


def _set_timer(node: Node, session: ConsumerSession, when_s: float) -> None:
    if session.timer is not None:
        session.timer.cancel()
    session.timer, session.timer_s = node.loop.call_at(when_s, _timed_out, node, session), when_s


def _timed_out(node: Node, session: ConsumerSession) -> None:
    session.timer = None
    if session.wait is None:
        return
    if session.poll.deadline_s <= session.timer_s:
        session.poll.wake()
    else:
        _set_timer(node, session, session.poll.deadline_s)
