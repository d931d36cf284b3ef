"""Pushes new records to a session's waiting fetch, which then goes on waiting.

Rules:

- A push carries one partition's new batches, if they are small, and advances its fetch offset.
- Anything else ends the wait, and the fetch loop responds. So errors, backlogs, slow readers, a
  busy broker and changed permissions are handled there alone.
- Records that are not readable yet, such as those of an open transaction, do not end the wait.
- A push reads through `Reader.read_partition`, like every response.
- A push takes a turn of the scheduler only if other flows wait, or are woken with it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from streambus_broker.log.delayed_fetch import Wait
from streambus_broker.partitions.consumer_sessions import NO_REPLICA
from streambus_protocol import PUSH_BYTES_MAX, encode_push, offset_after

if TYPE_CHECKING:
    from streambus_broker.network.calls import Call
    from streambus_broker.partitions.consumer_sessions import CachedPartition, ConsumerSession
    from streambus_broker.partitions.node import Node
    from streambus_broker.requests.fetch_loop import Reader
    from streambus_protocol import FetchedPartition


class WaitingFetch(Protocol):
    """The request that stands: see `requests.session_fetch.PendingFetch`."""

    is_completed: bool

    def wake(self) -> None:
        """End the wait, and respond."""

    def is_satisfied(self, partition_id: int) -> bool:
        """Whether a partition has readable records."""

    def refuse(self, entry: CachedPartition, result: FetchedPartition) -> None:
        """Respond with the error or redirection of the only due partition."""


class StandingFetch(Wait):
    """The pushes of one request; it is woken in place of that request.

    Args:
        node: This broker.
        reader: Reads partitions.
        session: The request's session.
        call: The request.
        pushes_max: How many pushes the client accepts.
        bytes_max: The request's limit on a response.
    """

    def __init__(
        self,
        node: Node,
        reader: Reader,
        session: ConsumerSession,
        call: Call,
        *,
        pushes_max: int,
        bytes_max: int,
    ) -> None:
        self._node = node
        self._reader = reader
        self._session = session
        self._call = call
        self._pushes_left = pushes_max
        self._bytes_max = min(bytes_max, PUSH_BYTES_MAX)

    def wake(self) -> None:
        """Push the due partition's records, or let the request respond."""
        session = self._session
        connection = self._call.connection
        if session.push is not self or session.poll.is_completed:
            return
        fetch: WaitingFetch = session.poll
        scheduler = connection.server.scheduler
        needs_turn = scheduler.waiting_count > 0 or self._reader.shared_read is not None
        if not self._may_push() or (needs_turn and not scheduler.begin(connection.flow)):
            if self._has_readable(fetch):
                fetch.wake()
            return
        try:
            goes_on = self._push(fetch)
        except Exception as error:  # noqa: BLE001 - one bad push must not affect others
            self._node.server.log_unexpected(self._call.api, error)
            connection.abort()
            return
        finally:
            if needs_turn:
                scheduler.end()
        if not goes_on:
            fetch.wake()

    def _may_push(self) -> bool:
        session = self._session
        connection = self._call.connection
        is_allowed = connection.ready and session.access == connection.access
        is_slow = connection.account.is_blocked or self._node.server.memory.is_tight
        return is_allowed and not is_slow and len(session.due) == 1

    def _has_readable(self, fetch: WaitingFetch) -> bool:
        logs = (entry.log for entry in self._session.due)
        return any(log is None or fetch.is_satisfied(log.partition_id) for log in logs)

    def _push(self, fetch: WaitingFetch) -> bool:
        """Read and send the due partition; return whether the request may go on waiting."""
        session = self._session
        call = self._call
        reader = self._reader
        entry: CachedPartition
        [entry] = session.due
        log = self._node.logs.get(entry.key)
        if log is not entry.log or log is None:
            return False
        options = session.options
        read = (options.rack is None and reader.shared_read) or reader.read_partition
        result = read(entry.wanted, log, self._bytes_max, options, False)
        error, _, end, start, batches, replica, next_offset, *_ = result
        if error or replica != NO_REPLICA:
            fetch.refuse(entry, result)
            return False
        if not batches:
            return not self._has_readable(fetch)
        if next_offset < 0:
            next_offset = offset_after(batches)
        push = entry.slot, end, start, next_offset, batches
        call.connection.push(encode_push(call.version, call.correlation_id, push))
        reader.record_bytes += len(batches)
        log.traffic.out_bytes += len(batches)
        topic, partition, _, leader_epoch, bytes_max = entry.wanted
        entry.wanted = topic, partition, next_offset, leader_epoch, bytes_max
        entry.offsets = end, start, log.high_watermark
        if session.updates:
            session.updates.pop(entry, None)
        if next_offset < end:
            return False
        session.due.clear()
        self._pushes_left -= 1
        if not self._pushes_left:
            session.push = None  # the next record gets the response
        return self._node.loop.time() < session.recheck_s  # the next request checks idle partitions


def lacks_one_record(session: ConsumerSession) -> bool:
    """Whether a session's consumer has read everything but one record, which is readable now."""
    if len(session.due) != 1:
        return False
    entry: CachedPartition
    [entry] = session.due
    log = entry.log
    offset = entry.wanted[2]
    if log is None or (session.options.committed and log.transactions.open):
        return False
    last_offset = log.high_watermark - 1
    return bool(log.local_start_offset <= offset == last_offset)
