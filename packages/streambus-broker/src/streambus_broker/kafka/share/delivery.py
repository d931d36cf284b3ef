"""Handlers for ShareFetch and ShareAcknowledge, which go to the leaders of partitions.

A request's acknowledgements are applied on arrival. Its fetch runs while they commit, and the
response waits for both.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Any

from streambus_broker.coordinators.group.membership import NAME_CHARACTERS_MAX
from streambus_broker.kafka.fetch import TRANSLATED_BYTES_MAX, to_kafka_batches
from streambus_broker.kafka.leader_hints import LeaderHints
from streambus_broker.kafka.share.acknowledgements import to_ranges
from streambus_broker.kafka.share.errors import (
    NO_PARTITION,
    OK,
    TOPIC_DENIED,
    Outcome,
    ShareError,
    partition_outcome,
)
from streambus_broker.kafka.share.handler import ShareHandler
from streambus_broker.kafka.share.sessions import CLOSE_EPOCH, OPEN_EPOCH
from streambus_broker.kafka.topic_ids import names_by_id
from streambus_broker.kafka.translation import kafka_code
from streambus_broker.requests.authorizer import Operation
from streambus_protocol import (
    COORDINATION_TOPIC,
    Acknowledgement,
    AcknowledgeType,
    ApiKey,
    ErrorCode,
    QueueFetchRequest,
    QueuePartition,
    iterate_batches,
)
from streambus_protocol.errors import BatchError
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka import iterate_record_batches
from streambus_protocol.kafka.messages import share_acknowledge, share_fetch

if TYPE_CHECKING:
    from streambus_broker.kafka.share.sessions import PartitionKey, ShareSession
    from streambus_broker.network.calls import Call
    from streambus_broker.partitions.node import Node
    from streambus_broker.queues.sessions import PendingResult
    from streambus_protocol import AcquiredPartition

    Fetched = tuple[Outcome, bytes, tuple[share_fetch.AcquiredRecords, ...]]

_RECORD_LIMIT = 1
"""The acquire mode in which a fetch never exceeds its limit (KIP-1206)."""
_RESERVED_WAIT_MS = 5
"""librdkafka asks one broker at a time, and must soon reach the broker with its reservation."""
_NOTHING = (OK, b"", ())


class ShareAcknowledge(ShareHandler):
    """Acknowledges records, and closes the session if the request has the final epoch."""

    api = ApiKey.QUEUE_ACKNOWLEDGE
    _session: ShareSession

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        self._key = request.group_id or "", request.member_id or ""
        self.native = QueueFetchRequest(*self._key, (), 0, 0, 0)  # topics are authorized singly
        self._access_version = node.server.access_version
        self._denied: dict[str, bool] = {}
        self._batches: dict[PartitionKey, list[Any]] = {}
        for topic in request.topics:
            for each in topic.partitions:
                key = bytes(topic.topic_id), each.partition_index
                self._batches.setdefault(key, []).extend(each.acknowledgement_batches)
        self._acknowledged = dict.fromkeys(self._batches, OK)
        self._pending: list[tuple[PartitionKey, PendingResult]] = []

    def serve(self, call: Any) -> Any:
        """Apply the acknowledgements; respond once they are committed."""
        if not all(0 < len(each) <= NAME_CHARACTERS_MAX for each in self._key):
            detail = f"the group id and the member id need 1 to {NAME_CHARACTERS_MAX} characters"
            return self.failure(Outcome(Code.INVALID_REQUEST, detail))
        try:
            self._session = self._find_session(call)
        except ShareError as error:
            return self.failure(error.outcome)
        for key, batches in self._batches.items():
            if batches:
                self._acknowledged[key] = self._acknowledge(call, key, batches)
        if self.request.share_session_epoch == CLOSE_EPOCH:
            self.groups.share_sessions.close(self._key)
        return self._respond(call)

    @cached_property
    def _hints(self) -> LeaderHints:
        return LeaderHints(self.node, self.listener)

    def _find_session(self, call: Call) -> ShareSession:
        if (epoch := self.request.share_session_epoch) == OPEN_EPOCH:
            raise ShareError(Code.INVALID_SHARE_SESSION_EPOCH, "only a fetch opens a share session")
        return self.groups.share_sessions.advance(self._key, epoch, call.connection)

    def _resolve(self, call: Call, key: PartitionKey) -> QueuePartition | Outcome:
        """Find a partition that the caller may read and this broker leads."""
        node, number = self.node, key[1]
        if (topic := names_by_id(node).get(key[0])) is None:
            return Outcome(Code.UNKNOWN_TOPIC_ID, "no topic has this id")
        if topic not in self._denied:
            self._denied[topic] = self.is_denied(call, Operation.READ, topic)
        if self._denied[topic] or topic == COORDINATION_TOPIC:
            return TOPIC_DENIED
        if not 0 <= number < len(node.state.topics[topic].partitions):
            return NO_PARTITION
        if (log := node.logs.get((topic, number))) is None or not log.leads:
            return partition_outcome(*node.partition_error(topic, number))
        return QueuePartition(topic, number)

    def _acknowledge(self, call: Call, key: PartitionKey, batches: list[Any]) -> Outcome:
        """Apply all acknowledgements of a partition, or none."""
        if isinstance(where := self._resolve(call, key), Outcome):
            return where
        try:
            ranges = to_ranges(where, batches, has_renewals=self.request.is_renew_ack)
        except ShareError as error:
            return error.outcome
        renews = any(each.type == AcknowledgeType.RENEW for each in ranges)
        if renews and self.group_setting("share.renew.acknowledge.enable") == "false":
            return Outcome(Code.INVALID_RECORD_STATE, "share.renew.acknowledge.enable is false")
        results = self._session.owner.acknowledge(ranges, by_partition=True)
        self._pending += ((key, each) for each in dict.fromkeys(results))
        if self._may_be_bystanders and not isinstance(results[0], tuple):
            for each in ranges:
                self._session.owner.partitions[where].state.isolate_last_attempts(
                    each.start, each.stop
                )
        return OK

    @cached_property
    def _may_be_bystanders(self) -> bool:
        """Whether all records are released: the bad one may be from another broker."""
        return len(self.node.state.brokers) > 1 and all(
            kind == AcknowledgeType.RELEASE
            for batches in self._batches.values()
            for batch in batches
            for kind in batch.acknowledge_types
        )

    async def _wait_for_commit(self) -> None:
        results = await self.groups.queues.service.committed([each for _, each in self._pending])
        for (key, _), result in zip(self._pending, results, strict=True):
            if result.error == ErrorCode.REQUEST_TIMED_OUT:
                self._acknowledged[key] = Outcome(Code.REQUEST_TIMED_OUT, result.detail)
            elif result.error:
                self._acknowledged[key] = partition_outcome(*result)

    def _leader(self, key: PartitionKey, *outcomes: Outcome) -> tuple[int, int]:
        """The new leader and its epoch after a leadership error; else Kafka's default."""
        code = Code.NOT_LEADER_OR_FOLLOWER
        if all(each.code != code for each in outcomes):
            return 0, 0
        topic = names_by_id(self.node).get(key[0], "")
        return self._hints.current_leader(topic, key[1], code) or (-1, -1)

    @property
    def _lock_ms(self) -> int:
        return self.node.state.scoped_settings.of_group(self._key[0]).lock_duration_ms

    async def _respond(self, call: Call) -> Any:
        del call
        await self._wait_for_commit()
        topics: dict[bytes, list[share_acknowledge.PartitionData]] = {}
        for key, outcome in self._acknowledged.items():
            leader = share_acknowledge.LeaderIdAndEpoch(*self._leader(key, outcome))
            row = share_acknowledge.PartitionData(key[1], *outcome, leader)
            topics.setdefault(key[0], []).append(row)
        topic = share_acknowledge.ShareAcknowledgeTopicResponse
        return share_acknowledge.ShareAcknowledgeResponse(
            0, *OK, self._lock_ms,
            tuple(topic(topic_id, tuple(rows)) for topic_id, rows in topics.items()),
            tuple(map(share_acknowledge.NodeEndpoint._make, self._hints.endpoints.values())),
        )  # fmt: skip

    def rejection_response(self, code: ErrorCode, detail: str) -> Any:
        """Build an error response for the whole request, with its message."""
        is_denied = code == ErrorCode.NOT_ALLOWED
        found = Code.GROUP_AUTHORIZATION_FAILED if is_denied else kafka_code(code)
        return self.failure(Outcome(found, detail))

    def failure(self, outcome: Outcome) -> Any:
        """Build an error response for the whole request."""
        return share_acknowledge.ShareAcknowledgeResponse(0, *outcome)


class ShareFetch(ShareAcknowledge):
    """Acknowledges records, and acquires further ones from the session's partitions."""

    api = ApiKey.QUEUE_FETCH
    _remaining_bytes = TRANSLATED_BYTES_MAX
    _sent_bytes = 0

    def _find_session(self, call: Call) -> ShareSession:
        request, sessions = self.request, self.groups.share_sessions
        limits = request.max_wait_ms, request.min_bytes, request.max_bytes, request.max_records
        if request.is_renew_ack and any(limits):
            raise ShareError(Code.INVALID_REQUEST, "a fetch that renews locks needs limits of 0")
        if request.share_session_epoch != OPEN_EPOCH:
            session = sessions.advance(self._key, request.share_session_epoch, call.connection)
        elif any(self._batches.values()):
            raise ShareError(Code.INVALID_REQUEST, "a session's first fetch cannot acknowledge")
        else:
            session = sessions.open(self._key, call.connection)
        forgotten = (
            (bytes(topic.topic_id), number)
            for topic in request.forgotten_topics_data
            for number in topic.partitions
        )
        sessions.update(self._key, self._batches, forgotten)
        return session

    async def _respond(self, call: Call) -> Any:
        is_fetching = self.request.max_records > 0 and not self._session.owner.is_closed
        fetched = await self._fetch(call) if is_fetching else {}
        await self._wait_for_commit()
        self._session.responded_s = self.node.loop.time()
        topics: dict[bytes, list[share_fetch.PartitionData]] = {}
        for key in self._acknowledged | fetched:
            outcome, records, ranges = fetched.get(key, _NOTHING)
            acknowledged = self._acknowledged.get(key, OK)
            leader = share_fetch.LeaderIdAndEpoch(*self._leader(key, outcome, acknowledged))
            topics.setdefault(key[0], []).append(
                share_fetch.PartitionData(key[1], *outcome, *acknowledged, leader, records, ranges)
            )
        topic = share_fetch.ShareFetchableTopicResponse
        return share_fetch.ShareFetchResponse(
            0, *OK, self._lock_ms,
            tuple(topic(topic_id, tuple(rows)) for topic_id, rows in topics.items()),
            tuple(map(share_fetch.NodeEndpoint._make, self._hints.endpoints.values())),
        )  # fmt: skip

    async def _fetch(self, call: Call) -> dict[PartitionKey, Fetched]:
        """Acquire records; return the partitions that have records or an error."""
        request, session = self.request, self._session
        fetched: dict[PartitionKey, Fetched] = {}
        keys: dict[QueuePartition, PartitionKey] = {}
        for key in session.partitions:
            if isinstance(where := self._resolve(call, key), Outcome):
                fetched[key] = where, b"", ()
            else:
                keys[where] = key
        if keys:
            is_strict = request.share_acquire_mode == _RECORD_LIMIT or not self._pending
            extra = session.extra_records(request.max_records, self.node.loop.time())
            session.owner.extra_records = 0 if is_strict else extra
            wait_ms = max(0, request.max_wait_ms)
            if self.groups.queues.service.reservations.is_reserved_elsewhere(self._key):
                wait_ms = min(wait_ms, _RESERVED_WAIT_MS)
            limits = request.max_records, max(0, request.max_bytes), wait_ms
            native = QueueFetchRequest(*self._key, tuple(keys), *limits)
            response = await self.groups.queues.service.fetch(
                call, native, (self._access_version, self.caller), session.owner, request.min_bytes
            )
            for each in response.partitions:
                fetched[keys[QueuePartition(*each[:2])]] = self._convert(each)
        return fetched

    def _convert(self, found: AcquiredPartition) -> Fetched:
        """Convert acquired records to Kafka's format, and unlock those that are left out."""
        if found.error:
            return partition_outcome(found.error, found.detail), b"", ()
        try:
            records, self._remaining_bytes = to_kafka_batches(found.batches, self._remaining_bytes)
        except BatchError as error:
            self._unlock(found, 0, AcknowledgeType.RELEASE, str(error))
            return Outcome(Code.CORRUPT_MESSAGE, str(error)), b"", ()
        end, converted_bytes, records = found.acquired[-1].stop, len(records), self._fit(records)
        if self._remaining_bytes <= 0 or len(records) < converted_bytes:
            sent = zip(
                iterate_batches(found.batches), iterate_record_batches(records), strict=False
            )
            end = max((header.next_offset for (header, _), _ in sent), default=0)
            self._unlock(found, end, AcknowledgeType.RETURN, None)
        ranges = tuple(
            share_fetch.AcquiredRecords(start, min(stop, end) - 1, attempt)
            for start, stop, attempt in found.acquired
            if start < end
        )
        return OK, records, ranges

    def _fit(self, records: bytes) -> bytes:
        """Keep the batches within the request's limit, which the queue could only estimate."""
        room_bytes, size_bytes = self.request.max_bytes - self._sent_bytes, len(records)
        if size_bytes > room_bytes:
            size_bytes = 0
            for _, batch in iterate_record_batches(records):
                if (size_bytes or self._sent_bytes) and size_bytes + len(batch) > room_bytes:
                    break
                size_bytes += len(batch)
        self._sent_bytes += size_bytes
        return records[:size_bytes]

    def _unlock(self, found: AcquiredPartition, first: int, kind: int, reason: str | None) -> None:
        ranges = [
            Acknowledgement(*found[:2], max(start, first), stop, kind, attempt, -1, reason)
            for start, stop, attempt in found.acquired
            if stop > first
        ]
        self._session.owner.acknowledge(ranges)

    def failure(self, outcome: Outcome) -> Any:
        """Build an error response for the whole request."""
        return share_fetch.ShareFetchResponse(0, *outcome)
