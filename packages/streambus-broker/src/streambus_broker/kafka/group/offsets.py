"""Handlers for OffsetCommit, OffsetFetch and FindCoordinator."""

from __future__ import annotations

import asyncio
import math
import re
from functools import partial
from typing import TYPE_CHECKING, Any

from streambus_broker.controller.truncations import first_lost_offset
from streambus_broker.coordinators.entries import EncodedEntries, OffsetUpdate
from streambus_broker.coordinators.group.offsets import store_offsets
from streambus_broker.coordinators.recovery import clamp_update
from streambus_broker.errors import RefusedError
from streambus_broker.kafka.group.classic import State
from streambus_broker.kafka.group.classic_requests import DirectHandler, NamedGroups
from streambus_broker.kafka.group.consumer_requests import EPOCH_MAX
from streambus_broker.kafka.group.service import (
    KafkaGroup,
    expects_to_coordinate,
    group_code,
    is_server_assigned,
)
from streambus_broker.kafka.large_responses import LARGE_REQUEST_BYTES, SlicedTranslation
from streambus_broker.kafka.topic_ids import NO_ID, names_by_id
from streambus_broker.network.abandonment import start_change
from streambus_broker.network.calls import DeferredResponse, TimeSlice
from streambus_broker.network.refusals import Refusal
from streambus_broker.network.request_order import CLOSE_WAIT_S
from streambus_broker.network.steps import Steps, collect_in_steps, run_optimistically
from streambus_broker.requests.authorizer import Operation
from streambus_broker.security.principal import user_of
from streambus_protocol import (
    COORDINATION_TOPIC,
    ApiKey,
    ErrorCode,
    MetadataRequest,
    MetadataResponse,
    coordination_partition,
)
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages import find_coordinator, offset_commit, offset_fetch

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.coordinators.coordinator import Coordinator
    from streambus_broker.partitions.node import Node

_SHARE_KEY_TYPE, _SHARE_KEY_VERSION = 2, 6
_SHARE_KEY = re.compile(r"(?s)(.+):[A-Za-z0-9_-]{22}:[0-9]{1,10}")
_KEY_TYPES = {
    0: ("describe", "group", KafkaErrorCode.GROUP_AUTHORIZATION_FAILED),
    1: ("describe", "transaction", KafkaErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED),
    _SHARE_KEY_TYPE: ("cluster_action", "cluster", KafkaErrorCode.CLUSTER_AUTHORIZATION_FAILED),
}
_BATCHED_KEYS_VERSION = 4
_MULTI_GROUP_VERSION = 8
_TOPIC_ID_VERSION = 10
_METADATA_CHARACTERS_MAX = 4096
_TOPIC_ERRORS = frozenset(
    {
        KafkaErrorCode.UNKNOWN_TOPIC_ID,
        KafkaErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
        KafkaErrorCode.TOPIC_AUTHORIZATION_FAILED,
    }
)
_MEMBER_EPOCH_VERSION = 9
_CHECK_VALID_S = 0.05
"""How long a connection's commits share one check, so that pipelined commits stay fast."""
_OFFSET_MIN = -(2**31)
"""The lowest offset that can be committed; KafkaJS commits -2 to mean "earliest".

Negative stored offsets have their own meanings, such as "expired". So such a commit is stored
without an offset, and with its value in the leader epoch field.
"""


class FindCoordinator(SlicedTranslation):
    """Finds a coordinator: the leader of the key's partition of the coordination log."""

    api = ApiKey.METADATA

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        self.native = MetadataRequest((COORDINATION_TOPIC,))
        self.request_to_authorize = MetadataRequest(())  # each key is authorized instead
        self._is_audited = False

    def response_steps(
        self, found: Any, throttle_ms: int
    ) -> Steps[find_coordinator.FindCoordinatorResponse]:
        """Return the coordinator of each key."""
        is_batch = self.version >= _BATCHED_KEYS_VERSION
        keys = self.request.coordinator_keys if is_batch else (self.request.key,)
        responses = tuple(
            (yield from collect_in_steps(self._find_coordinator(key, found) for key in keys))
        )
        if is_batch:
            return find_coordinator.FindCoordinatorResponse(throttle_ms, coordinators=responses)
        _, node_id, host, port, code, detail = responses[0]
        return find_coordinator.FindCoordinatorResponse(
            throttle_ms, code, detail, node_id, host, port
        )

    def _audit_denial(self, resource: str) -> None:
        """Audit the request's first refusal: the client will not get to ask the coordinator."""
        audit, caller = self.node.server.audit, self.caller
        if audit is not None and caller is not None and not self._is_audited:
            self._is_audited = True
            audit.log_event("refusal", caller, caller.host, f"find_coordinator {resource}")
            refusal = Refusal(resource, ErrorCode.NOT_ALLOWED)
            self.node.server.refusals.record((user_of(caller), "", caller.host), refusal)

    def _find_coordinator(self, key: str, found: Any) -> find_coordinator.Coordinator:
        name, is_share = key, self.request.key_type == _SHARE_KEY_TYPE
        if is_share:  # the group's coordinator also stores the state of its partitions
            parts = _SHARE_KEY.fullmatch(key)
            name = parts[1] if parts and self.version >= _SHARE_KEY_VERSION else ""
        if self.request.key_type not in _KEY_TYPES or (is_share and not name):
            detail = "the key is not a group, a transactional id or GROUP:TOPIC_ID:PARTITION"
            code = KafkaErrorCode.INVALID_REQUEST
            return find_coordinator.Coordinator(key, -1, "", -1, code, detail)
        operation, kind, code = _KEY_TYPES[self.request.key_type]
        if not self.may(operation, kind, "" if is_share else key):
            self._audit_denial(f"{kind} {key}")
            return find_coordinator.Coordinator(key, -1, "", -1, code, None)
        # `found` omits the topic if the caller may not describe it, and all brokers if refused.
        topic = self.node.state.topics.get(COORDINATION_TOPIC)
        partitions = topic.partitions if topic and found.brokers else ()
        number = coordination_partition(name)
        leader = partitions[number].leader if number < len(partitions) else -1
        address = self.node.address_of(leader, self.listener, is_kafka=True)
        if address is None:
            detail = "the coordinator is not known at the moment; try again"
            code = KafkaErrorCode.COORDINATOR_NOT_AVAILABLE
            return find_coordinator.Coordinator(key, -1, "", -1, code, detail)
        return find_coordinator.Coordinator(key, leader, *address, 0, None)

    def rejection_response(self, code: ErrorCode, detail: str) -> Any:
        """Return empty metadata, so that no coordinator is available."""
        del code, detail
        return MetadataResponse("", -1, (), ())


class OffsetCommit(DirectHandler):
    """Commits the offsets of a group member or a standalone consumer."""

    _sent: set[tuple[str, int]] | None = None  # a classic member's assignment, decoded once

    def serve(self, call: Any) -> Any:
        """Store the offsets; respond when they are committed."""
        request = self.request
        group = self.groups.get_any_group(request.group_id)
        wait_s = self._check_sender(call, group)
        if wait_s or call.size_bytes >= LARGE_REQUEST_BYTES or self._needs_guard(call):
            self.pipeline.respond_async(call, self._serve_async(call, group.coordinator, wait_s))
            call.connection.hold_requests()
            return None
        codes, is_accepted = self._store(call, group)
        if not is_accepted:
            return self._response(codes)
        self.respond_when_committed(call, group, self._response(codes))
        return None

    def _check_sender(self, call: Any, group: KafkaGroup) -> float:
        """Refuse a member's commit that may be late; return how long any other such commit waits.

        Senders without a member id cannot be told apart, and some tools do not retry. So their
        commit is refused only if a newer connection began with the same one, as a retry does.
        Otherwise it is dropped if its connection closes.
        """
        request = self.request
        if request.member_id in group.classic.members or request.member_id in group.stored.members:
            self.refuse_if_late(call, request.member_id)
        elif request.generation_id_or_member_epoch < 0:
            known = self.groups.coordinators.catalogue().topics
            for topic in request.topics[:1]:
                number = topic.partitions[0].partition_index if topic.partitions else -1
                if 0 <= number < len(known.get(topic.name, ())):
                    sender = group.name, topic.name, number
                    order, connection = self.groups.order, call.connection
                    commit = sender, call.client_id, topic.partitions[0].committed_offset
                    if connection.commit_checked_s == -math.inf or commit in order:
                        order.check(commit, connection.number)
                    return order.doubt_s(sender, connection.number, CLOSE_WAIT_S)
        return 0.0

    def _store(self, call: Any, group: KafkaGroup) -> tuple[list[int], bool]:
        """Store a few offsets; return each partition's code, and whether the sender may commit."""
        codes, updates = self._validate_offsets(call, group)
        if problem := self._problem(group):
            return self._refused(codes, problem), False
        if updates:
            group.coordinator.store_offsets(group.name, updates, self._retention_ms)
        return codes, True

    def _needs_guard(self, call: Any) -> bool:
        """Whether this may be an abandoned reset: Kafka's tools commit as a standalone consumer."""
        return bool(
            self.request.generation_id_or_member_epoch < 0
            and self.node.steady_s() - call.connection.commit_checked_s >= _CHECK_VALID_S
        )

    async def _serve_async(self, call: Any, coordinator: Coordinator, wait_s: float) -> Any:
        """Commit many offsets in time slices, or reset offsets while the client still waits.

        The connection's later requests wait until the offsets are written.
        """
        turn = TimeSlice(self.node.server, self.node.steady_s)
        try:
            if wait_s:
                await asyncio.sleep(wait_s)
            if wait_s or self._needs_guard(call):
                with call.connection.guard_change(call.correlation_id):
                    await start_change(self.pipeline.confirm_majority)
                # A retry may have overtaken the request during these waits.
                self._check_sender(call, self.groups.get_any_group(self.request.group_id))
                call.connection.commit_checked_s = self.node.steady_s()
            if is_large := call.size_bytes >= LARGE_REQUEST_BYTES:
                await turn.wait()  # decoding has used up the first time slice
                codes = await turn.run(self._store_large(call, coordinator))
            else:
                group = self.groups.get_any_group(self.request.group_id)  # it may have moved
                coordinator, (codes, _) = group.coordinator, self._store(call, group)
        finally:
            self.node.loop.call_soon(call.connection.release_requests)
        try:
            await coordinator.committed()
        except RefusedError:
            return self.error_response(KafkaErrorCode.COORDINATOR_NOT_AVAILABLE)
        if is_large:
            await turn.yield_if_expired()
        return self._response(codes)

    def _store_large(self, call: Any, coordinator: Coordinator) -> Steps[Iterable[int]]:
        """Store the offsets in one batch; return an error code for each partition."""
        name = self.request.group_id
        build = partial(store_offsets, retention_ms=self._retention_ms)

        def prepare() -> Steps[tuple[list[int], list[OffsetUpdate], EncodedEntries]]:
            codes, updates = self._validate_offsets(call, self.groups.get_any_group(name))
            return (
                codes,
                updates,
                (yield from coordinator.prepare_offsets(build, name, updates)),
            )

        version = partial(coordinator.group_version, name)
        codes, updates, draft = yield from run_optimistically(prepare, version)
        # The sender may have been fenced meanwhile.
        if problem := self._problem(self.groups.get_any_group(name)):
            return self._refused(codes, problem)
        coordinator.store_prepared(name, draft, updates)
        yield  # freeing the draft takes time, too
        return codes

    def _validate_offsets(
        self, call: Any, group: KafkaGroup
    ) -> tuple[list[int], list[OffsetUpdate]]:
        """Return an error code for each partition, and the offsets to store."""
        request, known = self.request, group.stored
        codes: list[int] = []
        updates = []
        catalogue = self.groups.coordinators.catalogue()
        state = self.node.state
        for topic in request.topics:
            # A large request may outlive its topic, and another topic may have the name by now.
            topic_id = bytes(getattr(topic, "topic_id", NO_ID))
            if self.version >= _TOPIC_ID_VERSION and topic_id not in names_by_id(self.node):
                codes += [KafkaErrorCode.UNKNOWN_TOPIC_ID] * len(topic.partitions)
                continue
            if not self.may("read", "topic", topic.name):
                call.audit_denial(f"topic {topic.name}")
                codes += [KafkaErrorCode.TOPIC_AUTHORIZATION_FAILED] * len(topic.partitions)
                continue
            name, topic_partitions = topic.name, catalogue.topics.get(topic.name, ())
            for one in topic.partitions:
                number, metadata = one.partition_index, one.committed_metadata or ""
                if not 0 <= number < len(topic_partitions):
                    codes.append(KafkaErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
                    continue
                if len(metadata) > _METADATA_CHARACTERS_MAX:
                    codes.append(KafkaErrorCode.OFFSET_METADATA_TOO_LARGE)
                    continue
                if one.committed_offset < _OFFSET_MIN:
                    codes.append(KafkaErrorCode.OFFSET_OUT_OF_RANGE)
                    continue
                partition_id = topic_partitions[number].partition_id
                if known.members and (problem := self._ownership_problem(group, partition_id)):
                    codes.append(problem)
                    continue
                codes.append(0)
                offset = max(-1, one.committed_offset)
                epoch = _epoch_to_store(one.committed_offset, one.committed_leader_epoch)
                updates.append(OffsetUpdate(partition_id, name, number, offset, epoch, metadata))
        if KafkaErrorCode.OFFSET_METADATA_TOO_LARGE in codes:
            why = f"an offset's metadata may have {_METADATA_CHARACTERS_MAX} characters at most"
            call.connection.record_refusal(Refusal(call.resource(), ErrorCode.INVALID_REQUEST, why))
        if state.truncations:
            updates = [clamp_update(each, state.truncations) for each in updates]
        group.coordinator.check_room(group.name, updates)
        return codes, updates

    def _ownership_problem(self, group: KafkaGroup, partition_id: int) -> int:
        """Refuse a partition that has changed its owner since the sender's epoch (KIP-1251).

        As in Kafka, a member that knows of the change may still commit the partition. That never
        applies if the new owner is a native member.
        """
        member_id: str = self.request.member_id
        epoch: int = self.request.generation_id_or_member_epoch
        stored = group.stored
        claim, member = stored.claims.get(partition_id), stored.members.get(member_id)
        if claim is None or member is None:  # older transactional producers name no member
            return 0
        other = None if claim.owner == member_id else stored.members.get(claim.owner)
        is_stale = other is not None and not (
            other.classic or self.groups.find_assignment(group, claim.owner)
        )
        if member.classic:
            if other is not None and not is_stale:
                if self._sent is None:
                    self._sent = self.groups.sent_partitions(group, member_id)
                is_stale = (claim.topic, claim.partition) in self._sent
            return KafkaErrorCode.ILLEGAL_GENERATION if is_stale else 0
        if other is not None or claim.topic in member.topics:
            # Transactions, and versions without member epochs, commit only owned partitions.
            is_stale |= claim.owner != member_id and self.version < _MEMBER_EPOCH_VERSION
            is_stale |= epoch < min(claim.epoch, EPOCH_MAX)
        return KafkaErrorCode.STALE_MEMBER_EPOCH if is_stale else 0

    def _problem(self, group: KafkaGroup) -> int:
        """Check whether this client may commit offsets; return an error code, or 0."""
        request, stored = self.request, group.stored
        member_id, generation = request.member_id, request.generation_id_or_member_epoch
        if stored.is_queue:
            return KafkaErrorCode.GROUP_ID_NOT_FOUND
        if generation < 0 and not (group.classic.members or stored.members):
            return 0
        if not group.exists:
            is_new = self.version >= _MEMBER_EPOCH_VERSION
            return (
                KafkaErrorCode.GROUP_ID_NOT_FOUND if is_new else KafkaErrorCode.ILLEGAL_GENERATION
            )
        if member_id in stored.members and not stored.members[member_id].classic:
            # An older epoch is valid for some partitions: see `_ownership_problem`.
            known = self.groups.find_assignment(group, member_id)
            latest = EPOCH_MAX if known is None or known.epoch is None else known.epoch
            return 0 if 0 <= generation <= latest else KafkaErrorCode.STALE_MEMBER_EPOCH
        if stored.members and member_id not in stored.members:
            return KafkaErrorCode.UNKNOWN_MEMBER_ID
        problem = group.validate_classic(member_id, request.group_instance_id, generation)
        if not problem and group.classic.state is State.COMPLETING:
            return KafkaErrorCode.REBALANCE_IN_PROGRESS
        return problem

    def _refused(self, codes: Iterable[int], problem: int) -> list[int]:
        """Give the group's error to each partition, unless its topic has an error of its own."""
        return [each if each in _TOPIC_ERRORS else problem for each in codes]

    @property
    def _retention_ms(self) -> int:
        """How long the client wants its offsets kept; -1 for the cluster's retention."""
        retention_ms: int = self.request.retention_time_ms
        return max(-1, retention_ms)

    def _response(self, codes: Iterable[int]) -> offset_commit.OffsetCommitResponse:
        code = iter(codes)
        return offset_commit.OffsetCommitResponse(
            topics=tuple(
                offset_commit.OffsetCommitResponseTopic(
                    topic.name,
                    topic.topic_id,
                    tuple(
                        offset_commit.OffsetCommitResponsePartition(one.partition_index, next(code))
                        for one in topic.partitions
                    ),
                )
                for topic in self.request.topics
            )
        )

    def error_response(self, code: KafkaErrorCode) -> Any:
        """Build a response with the same error for every partition."""
        if code is KafkaErrorCode.GROUP_MAX_SIZE_REACHED:
            code = KafkaErrorCode.INVALID_COMMIT_OFFSET_SIZE
        count = sum(len(topic.partitions) for topic in self.request.topics)
        return self._response([code] * count)


def _epoch_to_store(offset: int, leader_epoch: int) -> int:
    """The leader epoch to store with a committed offset.

    Epoch 0 is treated as unknown: no partition has that epoch, and Sarama and kafka-go send it when
    they know none. A consumer that validated its position against epoch 0 (KIP-320) would return to
    the start of the log.
    """
    if offset < -1:
        return offset
    return leader_epoch if leader_epoch > 0 else -1


class OffsetFetch(DirectHandler):
    """Fetches committed offsets. The response includes every requested partition."""

    operation = Operation.DESCRIBE

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        if version >= _MULTI_GROUP_VERSION:
            self.native = NamedGroups(tuple(each.group_id for each in request.groups))
        self._coordinators: dict[str, Coordinator] = {}

    def serve(self, call: Any) -> Any:
        """Read the group's offsets now, and respond once the log entries read are committed.

        Reading after the wait would be unsafe: the state may then contain newer offsets, or the
        broker's lease may have expired.
        """
        if self.version < _MULTI_GROUP_VERSION:
            name = self.request.group_id
            self._coordinators[name] = self.groups.get_any_group(name).coordinator
            response = self._single_group_response(self._offsets(name, self.request.topics))
        else:
            groups = tuple(map(self._group_result, self.request.groups))
            response = offset_fetch.OffsetFetchResponse(groups=groups)
        waiting = dict.fromkeys(self._coordinators.values())
        deferred, missing = DeferredResponse(call), len(waiting)

        def on_done(problem: str | None) -> None:
            nonlocal missing
            missing -= 1
            if problem and missing >= 0:
                missing = -1
                deferred.respond(self.error_response(KafkaErrorCode.NOT_COORDINATOR))
            elif missing == 0:
                deferred.respond(response)

        for coordinator in waiting:
            coordinator.when_committed(on_done)
        if not waiting:
            deferred.respond(response)
        return None

    def _single_group_response(self, found: Iterable[Any]) -> offset_fetch.OffsetFetchResponse:
        topics = tuple(
            offset_fetch.OffsetFetchResponseTopic(
                name, tuple(offset_fetch.OffsetFetchResponsePartition(*one) for one in partitions)
            )
            for name, _, partitions in found
        )
        return offset_fetch.OffsetFetchResponse(topics=topics)

    def _group_result(self, wanted: Any) -> offset_fetch.OffsetFetchResponseGroup:
        """Read one group of a batch; its error does not affect the other groups."""
        name = wanted.group_id
        try:
            group = self.groups.get_any_group(name)
        except RefusedError as error:
            code = self._code_for(name, group_code(error.code))
            return offset_fetch.OffsetFetchResponseGroup(name, (), code)
        if problem := self._validate_member(group, wanted.member_id, wanted.member_epoch):
            return offset_fetch.OffsetFetchResponseGroup(name, (), problem)
        self._coordinators[name] = group.coordinator
        row = offset_fetch.OffsetFetchResponsePartitions
        topics = tuple(
            offset_fetch.OffsetFetchResponseTopics(topic, topic_id, tuple(map(row._make, rows)))
            for topic, topic_id, rows in self._offsets(name, wanted.topics)
        )
        return offset_fetch.OffsetFetchResponseGroup(name, topics)

    def _validate_member(self, group: KafkaGroup, member_id: str | None, epoch: int) -> int:
        """Validate the KIP-848 member that a request names; return an error code, or 0."""
        if epoch < 0 or group.classic.members or not is_server_assigned(group.stored):
            return 0
        if member_id is None or member_id not in group.stored.members:
            return KafkaErrorCode.UNKNOWN_MEMBER_ID
        known = self.groups.find_assignment(group, member_id)
        return 0 if known is None or known.accepts(epoch) else KafkaErrorCode.STALE_MEMBER_EPOCH

    def _reported_epoch(self, partition_id: int, epoch: int) -> int:
        """Return the leader epoch to report, or -1 if it predates a log truncation.

        A client might otherwise repeat the stale epoch in all its later commits.
        """
        known = self.node.state.truncations
        return -1 if known and first_lost_offset(known, partition_id, epoch) is not None else epoch

    def _offsets(
        self, name: str, topics: Any
    ) -> list[tuple[str, bytes, list[tuple[int, int, int, str, int]]]]:
        """Return each topic's name, id and partitions for an OffsetFetch response.

        Each partition has its committed offset, leader epoch, metadata and error code.

        A recreated topic does not inherit the offsets of the deleted topic.
        """
        shard = self._coordinators[name].shard
        group = shard.groups.get(name)
        claims = {} if group is None else group.claims
        unstable = (
            shard.transactions.unstable_partitions(name) if self.request.require_stable else set()
        )
        known = self.groups.coordinators.catalogue().topics
        if topics is None:
            wanted = [
                (topic, NO_ID, [p.partition for p in known[topic] if p.partition_id in claims])
                for topic in sorted({claim.topic for claim in claims.values()})
                if topic in known and self.may("describe", "topic", topic)
            ]
        else:
            wanted = [
                (one.name, getattr(one, "topic_id", NO_ID), list(one.partition_indexes))
                for one in topics
            ]
        found = []
        for topic, topic_id, partitions in wanted:
            topic_partitions = known.get(topic, ())
            rows = []
            if topic and not self.may("describe", "topic", topic):
                denied = int(KafkaErrorCode.TOPIC_AUTHORIZATION_FAILED)
                found.append((topic, topic_id, [(each, -1, -1, "", denied) for each in partitions]))
                continue
            for partition in partitions:
                exists = 0 <= partition < len(topic_partitions)
                if exists and topic_partitions[partition].partition_id in unstable:
                    row = (partition, -1, -1, "", int(KafkaErrorCode.UNSTABLE_OFFSET_COMMIT))
                    rows.append(row)
                    continue
                claim = claims.get(topic_partitions[partition].partition_id) if exists else None
                if claim is not None and claim.offset >= 0:
                    epoch = self._reported_epoch(
                        topic_partitions[partition].partition_id, claim.leader_epoch
                    )
                    rows.append((partition, claim.offset, epoch, claim.metadata, 0))
                elif (
                    claim is not None
                    and claim.offset == -1
                    and (claim.leader_epoch < -1 or claim.metadata)
                ):
                    rows.append((partition, min(-1, claim.leader_epoch), -1, claim.metadata, 0))
                elif topics is not None:
                    error = 0 if topic else KafkaErrorCode.UNKNOWN_TOPIC_ID
                    rows.append((partition, -1, -1, "", error))
            if rows or topics is not None:
                record = self.node.state.topics.get(topic)
                found.append((topic, topic_id if record is None else record.topic_id, rows))
        return found

    def _code_for(self, name: str, code: KafkaErrorCode) -> KafkaErrorCode:
        """Make the client retry here while this broker remains the group's coordinator.

        librdkafka does not retry after NOT_COORDINATOR, so its consumer would never start to fetch.
        """
        if code is KafkaErrorCode.NOT_COORDINATOR and expects_to_coordinate(self.node, name):
            return KafkaErrorCode.COORDINATOR_LOAD_IN_PROGRESS
        return code

    def error_response(self, code: KafkaErrorCode) -> Any:
        """Build a response with an error for every group."""
        if self.version < _MULTI_GROUP_VERSION:
            code = self._code_for(self.request.group_id, code)
            failed = (  # version 1 has no other place for an error
                (topic.name, NO_ID, [(one, -1, -1, "", code) for one in topic.partition_indexes])
                for topic in self.request.topics or ()
            )
            return self._single_group_response(failed)._replace(error_code=code)
        groups = tuple(
            offset_fetch.OffsetFetchResponseGroup(name, error_code=self._code_for(name, code))
            for name in self.native.groups
        )
        return offset_fetch.OffsetFetchResponse(groups=groups)
