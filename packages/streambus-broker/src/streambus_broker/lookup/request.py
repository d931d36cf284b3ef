"""Answers one LOOKUP request.

Rules:
    1. Only a leader answers, with confirmed metadata (`confirmation`), and once its high watermark
       is at least its predecessor's.
    2. It answers once its index has reached the high watermark that it had when the request came.
       The stable offset would not do: a commit returns before its markers take effect.
    3. A waiting request holds no records. It searches all its keys again when the wait ends.
    4. No record is sent if permissions have changed since the request was authorized.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from streambus_broker.errors import RefusedError
from streambus_broker.lookup.partition import is_indexed
from streambus_broker.network.calls import TimeSlice
from streambus_protocol import ErrorCode, FoundRecord, LookupResponse

if TYPE_CHECKING:
    from collections.abc import Coroutine, Mapping

    from streambus_broker.log.partition import PartitionLog
    from streambus_broker.lookup.confirmation import Confirmation
    from streambus_broker.lookup.partition import PartitionIndex
    from streambus_broker.lookup.service import LookupService
    from streambus_broker.network.calls import Call
    from streambus_broker.partitions.node import Node
    from streambus_protocol import KeyQuery, LookupRequest

_RESPONSE_BYTES_MAX = 4 * 1024 * 1024
_HEADER_BYTES = 8
_WAIT_S_MAX = 30.0
_POLL_S_MIN, _POLL_S_MAX = 0.001, 0.05
_POLL_SHARE = 0.1
"""A waiting request sleeps for this share of the time that it has waited."""
_NOT_READY = ErrorCode.INDEX_NOT_READY
_UNCONFIRMED = "the controller has not confirmed that this broker still leads the partition"
_FULL = FoundRecord(ErrorCode.TOO_BUSY, "the response is full; ask again", -1, -1, None, ())


class PendingLookup:
    """A request from its arrival to its response.

    Args:
        node: This broker.
        service: Its indexes.
        call: The request in flight.
        request: The keys.
        refused: The errors of the topics that the caller may not read.
    """

    def __init__(
        self,
        node: Node,
        service: LookupService,
        call: Call,
        request: LookupRequest,
        refused: Mapping[str, RefusedError],
    ) -> None:
        self._node = node
        self._service = service
        self._call = call
        self._request = request
        self._refused = refused
        self._access = call.connection.access
        self._targets: dict[tuple[int, int], int] = {}  # by partition id and leader epoch
        self._unready: dict[tuple[str, int], KeyQuery] = {}
        self._records: list[FoundRecord] = []
        self._room_bytes = 0
        self._has_records = False
        self._is_confirmed = False

    def start(
        self, confirmation: Confirmation
    ) -> LookupResponse | Coroutine[Any, Any, LookupResponse]:
        """Answer at once if the metadata and the indexes are current, and a time slice suffices."""
        arrived_s = self._node.steady_s()
        self._is_confirmed = confirmation.covers(arrived_s)
        if not self._is_confirmed:
            return self._confirm_and_finish(confirmation, arrived_s)
        time_slice = TimeSlice(self._node.server, self._node.steady_s)
        if self._search(time_slice) and not (self._unready and self._request.wait_max_ms):
            return LookupResponse(0, tuple(self._records))
        return self._finish(time_slice)

    async def _confirm_and_finish(
        self, confirmation: Confirmation, arrived_s: float
    ) -> LookupResponse:
        self._is_confirmed = await confirmation.wait(arrived_s)
        return await self._finish(TimeSlice(self._node.server, self._node.steady_s))

    async def _finish(self, time_slice: TimeSlice) -> LookupResponse:
        loop = self._node.loop
        began_s = loop.time()
        deadline_s = began_s + min(self._request.wait_max_ms / 1000, _WAIT_S_MAX)
        while True:
            while not self._search(time_slice):
                await time_slice.wait()
            if self._access != self._call.connection.access:
                raise RefusedError(ErrorCode.TOO_BUSY, "permissions have changed; ask again")
            if not (self._unready and self._may_wait(deadline_s)):
                return LookupResponse(0, tuple(self._records))
            self._records = []
            while self._unready and self._may_wait(deadline_s):
                pause_s = min(_POLL_SHARE * (loop.time() - began_s), _POLL_S_MAX)
                await asyncio.sleep(max(_POLL_S_MIN, min(pause_s, deadline_s - loop.time())))
                time_slice = TimeSlice(self._node.server, self._node.steady_s)
                await self._poll(time_slice)

    def _may_wait(self, deadline_s: float) -> bool:
        is_ending = self._node.closing or self._call.connection.transport.is_closing()
        return self._node.loop.time() < deadline_s and not is_ending

    async def _poll(self, time_slice: TimeSlice) -> None:
        """Forget the unready partitions that are ready now, or have another error."""
        for where, query in list(self._unready.items()):
            try:
                self._ready_index(query)
            except RefusedError as error:
                if error.code == _NOT_READY:
                    continue
            finally:
                await time_slice.yield_if_expired()
            del self._unready[where]

    def _search(self, time_slice: TimeSlice) -> bool:
        """Find at least one more record; return whether all keys have a result."""
        keys = self._request.keys
        records = self._records
        if not records:
            self._unready.clear()
            self._room_bytes = min(self._call.room_bytes(), _RESPONSE_BYTES_MAX)
            self._has_records = False
        for query in keys[len(records) :]:
            try:
                records.append(self._find(query) if self._room_bytes > 0 else _FULL)
            except RefusedError as error:
                records.append(FoundRecord(error.code, error.detail, -1, -1, None, ()))
                if error.code == _NOT_READY:
                    self._unready[query.topic, query.partition] = query
            if len(records) < len(keys) and time_slice.is_expired:
                return False
        return True

    def _find(self, query: KeyQuery) -> FoundRecord:
        index = self._ready_index(query)
        if query.is_hashed and index.is_misplaced(query.key):
            detail = f"the key belongs to another partition of {query.topic}; refresh the metadata"
            raise RefusedError(ErrorCode.NOT_LEADER, detail)
        record = self._service.find(index, query.key)
        if record.value is None:
            return record
        self._room_bytes -= len(record.value)
        for name, value in record.headers:
            self._room_bytes -= _HEADER_BYTES + len(name) + len(value or b"")
        if self._room_bytes < 0 and self._has_records:
            return _FULL
        self._has_records = True
        return record

    def _ready_index(self, query: KeyQuery) -> PartitionIndex:
        if error := self._refused.get(query.topic):
            raise RefusedError(error.code, error.detail)
        replica = self._node.leader_replica(query.topic, query.partition)
        if not self._is_confirmed:
            raise RefusedError(ErrorCode.NOT_LEADER, _UNCONFIRMED)
        log = replica.stored.log
        if not is_indexed(log):
            raise _not_indexed(log)
        if not log.transactions.is_complete:
            raise RefusedError(*log.incomplete_state_error())
        if replica.leading is None or replica.leading.watermark_may_lag():
            code = ErrorCode.OFFSET_NOT_AVAILABLE
            raise RefusedError(code, code.advice)
        target = self._targets.setdefault((log.partition_id, log.leader_epoch), log.high_watermark)
        return self._service.ready_index(replica, target)


def _not_indexed(log: PartitionLog) -> RefusedError:
    if not log.settings.key_index:
        detail = (
            f"topic {log.topic!r} has no key index; run"
            f" `streambus topic alter {log.topic} --config key_index=true`"
        )
    elif log.settings.importing:
        detail = (
            f"topic {log.topic!r} is indexed only once its link, migration or restore has ended"
        )
        return RefusedError(ErrorCode.TOPIC_IS_IMPORTING, detail)
    else:
        detail = (
            f"topic {log.topic!r} is not indexed while it uses tiered storage; run"
            f" `streambus tier recall {log.topic}`"
        )
    return RefusedError(ErrorCode.NOT_INDEXED, detail)
