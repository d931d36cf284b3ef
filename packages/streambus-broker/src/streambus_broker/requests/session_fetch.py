"""Serves a fetch in a consumer's session: reads the due partitions, and waits for more.

Rules:

- Partitions are read in the order in which they became ready. Those that do not fit into a
  response come first in the next one.
- The due partitions share a response equally, in whole batches.
- A long read, such as that of a backlog, yields to the event loop between partitions. Each slice
  lasts as long as the other work before it did, within bounds, so neither starves the other.
  After a slice that read from the tree it also pauses, if the broker has recently taken writes:
  the thread that syncs them needs the interpreter lock.
- A session keeps one timer across its requests. Most waits end long before their deadline.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from streambus_broker.log.delayed_fetch import Wait
from streambus_broker.network.calls import TURN_S, Later
from streambus_broker.partitions.consumer_sessions import NO_REPLICA
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence

    from streambus_broker.network.calls import Call
    from streambus_broker.network.connection import Connection
    from streambus_broker.partitions.consumer_sessions import (
        ConsumerSession,
        Entry,
        FetchResult,
        Wanted,
    )
    from streambus_broker.partitions.node import Node
    from streambus_protocol import FetchPartition, FetchRequest

_SLICE_S_MIN = 0.002
_PAUSE_S = 0.003
_NO_ROOM = -1  # not even for the first batch, which may exceed the limits
_RESPONSE_BYTES = 4 * 1024 * 1024
"""Limits a response, unless the consumer's minimum needs more: it is copied without yielding."""
_SHARE_BYTES_MIN = 128 * 1024


class SessionFetch(NamedTuple):
    """A fetch whose changes a listener has already applied to the session.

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
    waited: int

    def read_one(
        self, wanted: Wanted, room_bytes: int, request: ConsumerSession, first: bool
    ) -> FetchResult:
        """Read one partition."""


def access_of(node: Node, connection: Connection) -> object:
    """A value that changes whenever a connection's permissions may have; that ends its session."""
    return node.server.fast_path_generation, node.state.grants, connection.principal


class Poll:
    """One request of a session, from its arrival to its response."""

    __slots__ = (
        "_call", "_found", "_is_final", "_later", "_left_out", "_node", "_reader", "_request",
        "_room_bytes", "_session", "_share_bytes", "_size_bytes", "_unread", "deadline_s",
    )  # fmt: skip
    _found: dict[Entry, Any]
    _left_out: dict[Entry, None]
    _unread: list[Entry]  # the next one is last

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
        self._later: Later | None = None
        wait_ms = min(request.wait_max_ms, node.config.fetch_wait_ms_max)
        self.deadline_s = session.used_s + wait_ms / 1000

    def start(self, *, may_wait: bool = True) -> Any:
        """Return the response's message; None if it is sent later."""
        session, request = self._session, self._request
        self._begin(session.used_s, is_final=not (may_wait and request.wait_max_ms))
        response = self._proceed(_SLICE_S_MIN)
        if response is None:
            self._later, session.poll = Later(self._call), self
        return response

    def wake(self) -> None:
        """End the wait: enough has arrived, a partition has moved, or the time is up."""
        if self._session.poll is self and self._session.wait is not None:
            self._end_wait()
            self._continue(_SLICE_S_MIN)

    def interrupt(self) -> None:
        """Respond now, without reading more records."""
        if self._session.wait is not None:
            self._end_wait()
        self._room_bytes, self._is_final = _NO_ROOM, True
        self._continue(float("inf"))

    def _begin(self, now_s: float, *, is_final: bool) -> None:
        """Take the due partitions. Later changes make them due again."""
        node, session = self._node, self._session
        has_lapsed = node.lapsed()
        if has_lapsed or now_s >= session.recheck_s:
            session.recheck(now_s, everything=has_lapsed)
        _, bytes_min, bytes_max = self._request[:3]
        bytes_max = min(bytes_max, self._reader.bytes_max, _RESPONSE_BYTES + max(bytes_min, 0))
        self._room_bytes = self._share_bytes = bytes_max
        if bytes_min <= 1 < len(session.due):  # shares might keep a backlog below the minimum
            self._share_bytes = max(bytes_max // len(session.due), _SHARE_BYTES_MIN)
        self._unread, session.due = [*reversed(session.due)], {}
        self._found, self._left_out, self._size_bytes = {}, {}, 0
        if self._call.withholds_records:
            self._room_bytes = _NO_ROOM
        self._is_final = is_final or node.closing
        session.begin_response()

    def _proceed(self, slice_s: float) -> Any:
        """Read for one slice; then yield, wait, or return the response's message."""
        node, session, found = self._node, self._session, self._found
        if unread := self._unread:
            tree_reads, stop_s = node.store.tree_reads, node.steady_s() + slice_s
            self._read(unread.pop())
            while unread:
                if node.steady_s() >= stop_s:
                    self._yield(has_read_tree=node.store.tree_reads > tree_reads)
                    return None
                self._read(unread.pop())
        missing_bytes = self._request.bytes_min - self._size_bytes
        # A wait would miss the changes that came between the slices.
        waits = missing_bytes > 0 and self._room_bytes > 0 and not (self._is_final or session.due)
        if self._left_out:
            session.due = self._left_out | session.due
        if waits:
            for entry in found:
                session.due[entry] = entry.offsets = None
            found.clear()
            self._wait(missing_bytes)
            return None
        self._reader.record_bytes += self._size_bytes
        session.poll = None
        for entry in found:
            session.suspend(entry)
        for entry, update in session.updates.items():
            found.setdefault(entry, update)
        session.updates.clear()
        return session.response(found)

    def _read(self, entry: Entry) -> None:
        """Read a partition, and file it as found, left out or idle."""
        session, wanted, room_bytes = self._session, entry.wanted, self._room_bytes
        read_bytes = room_bytes if room_bytes < self._share_bytes else self._share_bytes
        result = self._reader.read_one(wanted, read_bytes, session, room_bytes >= 0)
        error, _, end, start, batches, replica, next_offset = result
        if error or replica != NO_REPLICA:
            entry.offsets, self._is_final = None, True
            self._found[entry] = session.convert(entry, result)
            return
        topic, partition, offset, _, bytes_max = wanted
        log = self._node.logs[topic, partition]
        if log is not entry.log:
            session.subscribe(entry, log)
        known, entry.offsets = entry.offsets, (end, start, log.high_watermark)
        size_bytes = len(batches)
        fits = not self._size_bytes or room_bytes >= size_bytes <= bytes_max
        if fits and (batches or next_offset >= 0) and (converted := session.convert(entry, result)):
            self._found[entry] = converted
            self._size_bytes += size_bytes
            self._room_bytes -= size_bytes
            if next_offset >= 0 or size_bytes >= bytes_max:
                self._is_final = True
            return
        if known != entry.offsets:
            result = (0, None, end, start, b"", NO_REPLICA, -1)
            session.updates[entry] = session.convert(entry, result)
        if offset < end:
            self._left_out[entry] = None
            if batches:
                self._room_bytes = _NO_ROOM

    def _yield(self, *, has_read_tree: bool) -> None:
        node, now_s = self._node, self._node.steady_s()
        has_writes = self._session.cache.has_recent_writes(node.store.tree.last_sequence, now_s)
        pause_s = _PAUSE_S if has_writes and has_read_tree else 0
        node.loop.call_later(pause_s, self._resume, now_s + pause_s)

    def _resume(self, due_s: float) -> None:
        node, session = self._node, self._session
        if session.poll is not self:
            return
        if node.closing or session.access != access_of(node, session.connection):
            self.interrupt()
        else:
            slice_s = min(max(node.steady_s() - due_s, _SLICE_S_MIN), TURN_S)
            self._continue(slice_s)
        node.server.flush_dirty()

    def _wait(self, missing_bytes: int) -> None:
        node, session = self._node, self._session
        session.wait = Wait(self.wake, missing_bytes, ())
        node.waits.add(session.wait)
        self._reader.waited += 1
        if session.timer is None or session.timer_s > self.deadline_s:
            _set_timer(node, session, self.deadline_s)

    def _end_wait(self) -> None:
        node, session = self._node, self._session
        assert session.wait is not None
        node.waits.remove(session.wait)
        session.wait = None
        self._begin(node.loop.time(), is_final=True)

    def _continue(self, slice_s: float) -> None:
        """Proceed with a deferred request, and send its response once that is ready."""
        later = self._later
        assert later is not None
        try:
            if not later.is_gone:
                if (response := self._proceed(slice_s)) is not None:
                    later.respond(response)
                return
        except Exception as error:  # noqa: BLE001 - one bad response must not affect others
            self._node.server.unexpected(self._call.api, error)
            self._call.connection.abort()
        self._session.poll = None
        later.drop()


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
