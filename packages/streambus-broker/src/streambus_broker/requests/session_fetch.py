"""Serves a fetch in a consumer's session: reads changed (due) partitions, and waits for more.

Rules:

- Partitions are read in the order in which they became ready. Those that do not fit into a
  response come first in the next one.
- The due partitions share a response equally, in whole batches.
- A fetch yields to the event loop between partitions: see `requests.fetch_turns`.
- A session keeps one timer across its requests. Most waits end long before their deadline.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from streambus_broker.log.delayed_fetch import Wait
from streambus_broker.network.calls import Later
from streambus_broker.network.steps import Steps, at_once
from streambus_broker.partitions.consumer_sessions import NO_REPLICA
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from streambus_broker.network.calls import Call
    from streambus_broker.network.connection import Connection
    from streambus_broker.partitions.consumer_sessions import (
        ConsumerSession,
        Entry,
        FetchResult,
        Wanted,
    )
    from streambus_broker.partitions.node import Node
    from streambus_broker.requests.fetch_turns import FetchTurns
    from streambus_protocol import FetchPartition, FetchRequest

_NO_ROOM = -1  # no more batches fit, not even a first batch that may exceed the size limits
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
    turns: FetchTurns
    waited: int

    def read_one(
        self, wanted: Wanted, room_bytes: int, request: ConsumerSession, first: bool
    ) -> FetchResult:
        """Read one partition."""


def access_of(node: Node, connection: Connection) -> object:
    """Return a value that changes whenever the connection's permissions may have changed.

    A change of this value ends the connection's fetch session.
    """
    state = node.state  # the generation alone is not enough: it is constant if tracing is on
    return node.server.fast_path_generation, state.grants, state.acls, connection.principal


class Poll:
    """One request of a session, from its arrival to its response."""

    __slots__ = (
        "_call", "_changes", "_found", "_is_final", "_later", "_left_out", "_node", "_reader",
        "_request", "_room_bytes", "_session", "_share_bytes", "_size_bytes", "_unread",
        "deadline_s",
    )  # fmt: skip
    _found: dict[Entry, Any]
    _left_out: dict[Entry, None]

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
        self._unread: list[Entry] = []
        wait_ms = min(request.wait_max_ms, node.config.fetch_wait_ms_max)
        self.deadline_s = session.used_s + wait_ms / 1000

    def start(self, changes: Steps[bool] | None = None) -> Any:
        """Return the response's message; None if it is sent later.

        Args:
            changes: Applies the request to the session, and returns True if the response must be
                sent without waiting for records.
        """
        self._changes = changes
        self._is_final = not self._request.wait_max_ms
        response, read_s = None, min(self._session.paced_until_s, self.deadline_s)
        if read_s > self._session.used_s:
            self._node.loop.call_at(read_s, self._resume)
        else:
            response = self._proceed()
        if response is None:
            self._later, self._session.poll = Later(self._call), self
        return response

    def wake(self) -> None:
        """End the long poll because enough data arrived, a partition moved, or it timed out."""
        if self._session.poll is self and self._session.wait is not None:
            self._end_wait()
            self._continue(self._proceed)

    def interrupt(self) -> None:
        """Respond now, without reading more records."""
        self._end_wait()
        self._continue(self._cut_short)

    def _begin(self) -> list[Entry]:
        """Start a read pass: dequeue the partitions to read, and return them in reverse order.

        A partition that changes afterwards is queued again.
        """
        node, session = self._node, self._session
        has_lapsed, now_s = node.lapsed(), node.loop.time()
        if has_lapsed or now_s >= session.recheck_s:
            session.recheck(now_s, everything=has_lapsed)
        _, bytes_min, bytes_max = self._request[:3]
        bytes_max = min(bytes_max, self._reader.bytes_max, _RESPONSE_BYTES + max(bytes_min, 0))
        self._room_bytes = self._share_bytes = bytes_max
        if bytes_min <= 1 < len(session.due):  # per-partition limits could undershoot bytes_min
            self._share_bytes = max(bytes_max // len(session.due), _SHARE_BYTES_MIN)
        self._unread, session.due = [*reversed(session.due)], {}
        self._found, self._left_out, self._size_bytes = {}, {}, 0
        if self._call.withholds_records:
            self._room_bytes = _NO_ROOM
        self._is_final |= node.closing
        session.begin_response()
        return self._unread

    def _proceed(self) -> Any:
        """Read partitions until the time slice ends.

        Then queue for another time slice, wait for more records, or return the response message.
        """
        node, turns = self._node, self._reader.turns
        if not self._apply_changes() or (turns.left_s <= 0 and self._session.due):
            turns.add(self._resume)
            return None
        tree_reads, stop_s = node.store.tree_reads, node.steady_s() + turns.left_s
        unread = self._unread or self._begin()
        while unread:
            self._read(unread.pop())
            turns.left_s = stop_s - node.steady_s()
            if unread and turns.left_s <= 0:
                add = turns.add_backlog if node.store.tree_reads > tree_reads else turns.add
                add(self._resume)
                return None
        return self._finish()

    def _apply_changes(self) -> bool:
        """Apply some of the request's changes to the session; return whether all are applied."""
        if self._changes is not None:
            began_s = self._node.steady_s()
            try:
                next(self._changes)
                self._reader.turns.left_s -= self._node.steady_s() - began_s
            except StopIteration as done:
                self._changes = None
                self._is_final |= done.value
        return self._changes is None

    def _cut_short(self) -> Any:
        if self._changes is not None:
            at_once(self._changes)
        unread = self._unread or self._begin()
        self._room_bytes = _NO_ROOM
        while unread:
            self._read(unread.pop())
        return self._finish()

    def _finish(self) -> Any:
        """After reading: wait for more, or return the response's message."""
        session, found = self._session, self._found
        missing_bytes = self._request.bytes_min - self._size_bytes
        # Do not wait if partitions changed between time slices: those changes would be missed.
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
        """Read a partition, and classify it: in the response, omitted for lack of room, or idle."""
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

    def _resume(self) -> None:
        node, session = self._node, self._session
        if session.poll is not self:
            return
        if node.closing or session.access != access_of(node, session.connection):
            self.interrupt()
        else:
            self._continue(self._proceed)

    def _wait(self, missing_bytes: int) -> None:
        node, session = self._node, self._session
        session.wait = Wait(self.wake, missing_bytes, ())
        node.waits.add(session.wait)
        self._reader.waited += 1
        if session.timer is None or session.timer_s > self.deadline_s:
            _set_timer(node, session, self.deadline_s)

    def _end_wait(self) -> None:
        if self._session.wait is not None:
            self._node.waits.remove(self._session.wait)
        self._session.wait, self._is_final = None, True

    def _continue(self, step: Callable[[], Any]) -> None:
        """Proceed with a deferred request, and send its response once that is ready."""
        later = self._later
        assert later is not None
        try:
            if not later.is_gone:
                if (response := step()) is not None:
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
