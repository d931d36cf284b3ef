"""HANDSHAKE and METADATA: this broker's identity, and the cluster's topics."""

from __future__ import annotations

import asyncio
import datetime as dt
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

from streambus_broker._version import __version__
from streambus_broker.config.listeners import INTER_BROKER
from streambus_broker.controller.acl_checks import is_allowed
from streambus_broker.errors import RefusedError
from streambus_broker.network.api_versions import VERSIONS_MAX
from streambus_broker.network.calls import TimeSlice
from streambus_broker.network.duplicate_entries import check_duplicates
from streambus_broker.network.lineage import is_successor
from streambus_broker.network.peers import BROKER_NAME
from streambus_broker.network.refusals import Refusal
from streambus_broker.network.steps import Steps, collect_in_steps
from streambus_broker.security.principal import BROKER
from streambus_protocol import (
    APIS,
    COORDINATION_TOPIC,
    ApiRange,
    BrokerInfo,
    ErrorCode,
    HandshakeRequest,
    HandshakeResponse,
    MetadataRequest,
    MetadataResponse,
    PartitionInfo,
    TopicInfo,
)

if TYPE_CHECKING:
    from collections.abc import Coroutine, Mapping

    from streambus_broker.controller.records import TopicRecord
    from streambus_broker.network.calls import Call
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum
    from streambus_broker.requests.topics import TopicsApi
    from streambus_protocol import TopicResult

CATCH_UP_TIMEOUT_S = 2.0
"""How long a client that asks for unknown topics waits for metadata that is up to date."""
LISTING_CATCH_UP_S = 0.5
"""How long a request for a full listing waits for fresh metadata before the local copy is used."""
_START_POLL_S = 0.005
_REPORTED_TOPICS_MAX = 100  # of one request


def _missing_topic(name: str, attempts: Mapping[str, TopicResult] | None) -> Refusal:
    """Explain a missing topic; ``attempts`` has the results of automatic creation, if that ran."""
    refusal = Refusal(f"topic {name}", ErrorCode.UNKNOWN_TOPIC)
    if attempts is None:
        return refusal
    if name in attempts:
        return refusal._replace(code=attempts[name].error, reason=attempts[name].detail or "")
    return refusal._replace(remedy="Run `streambus topic create`, or let the user create it.")


class MetadataApi:
    """Handles HANDSHAKE and METADATA.

    Args:
        node: This broker.
        quorum: The metadata quorum.
        topics: Creates topics on demand.
    """

    def __init__(self, node: Node, quorum: MetadataQuorum, topics: TopicsApi) -> None:
        self._node = node
        self._quorum = quorum
        self._topics = topics
        self._ranges: tuple[ApiRange, ...] = ()

    def handshake(self, call: Call, request: HandshakeRequest) -> HandshakeResponse:
        """Identify this broker; afterwards the client may log in and send requests.

        Raises:
            RefusedError: The client's certificate was revoked.
        """
        node = self._node
        revoked = node.server.revoked_principal(call.connection)
        if revoked is not None:
            revoked_at = dt.datetime.fromtimestamp(node.state.revoked[str(revoked)], dt.UTC)
            why = (
                f"the certificate of {revoked} was revoked; run `streambus security issue` on the"
                " machine with ca.key, or ask your CA for a new one whose validity begins after"
                f" {revoked_at:%Y-%m-%d %H:%M:%S} UTC (many CAs backdate it)"
            )
            if revoked.kind == BROKER and revoked.name in map(str, node.state.removed):
                raise RefusedError(ErrorCode.UNKNOWN_BROKER, f"{revoked} was removed, so {why}")
            raise RefusedError(ErrorCode.NOT_AUTHENTICATED, why)
        cluster_id = self._quorum.cluster_id
        error, detail = ErrorCode.NONE, None
        if cluster_id and request.cluster_id not in (None, cluster_id):
            error = ErrorCode.WRONG_CLUSTER
            detail = f"this broker belongs to cluster {cluster_id}, not {request.cluster_id!r:.100}"
            if is_successor(cluster_id, request.cluster_id or ""):
                detail += ": it was recovered and may have lost records; restart this client"
            if request.client_name != BROKER_NAME:  # health reports a broker of another cluster
                call.connection.record_refusal(Refusal("cluster", error, detail))
        else:
            connection = call.connection
            software, _, connection.client_id = request.client_name.partition("/")
            options = software.split("+")[1:]
            connection.confirms_changes = "confirm" in options
            connection.decodes_grants = "grants" in options
            connection.is_peer = request.client_name == BROKER_NAME and node.server.may_be_broker(
                connection
            )
            if connection.is_peer:
                connection.listener = INTER_BROKER
            if connection.exceeded_limit and not connection.is_peer:
                node.server.refuse_reserved(connection)
            else:
                connection.complete_handshake()
        return HandshakeResponse(
            error,
            detail,
            cluster_id,
            node.config.node_id,
            __version__,
            node.config.request_bytes_max,
            self._api_versions(),
        )

    def _api_versions(self) -> tuple[ApiRange, ...]:
        """The API versions that this broker serves; they never change while it runs."""
        if not self._ranges:
            routes = self._node.server.routes
            self._ranges = tuple(
                ApiRange(key, APIS[key].version_min, version_max)
                for key, version_max in VERSIONS_MAX.items()
                if key << 8 | version_max in routes
            )
        return self._ranges

    def metadata(
        self, call: Call, request: MetadataRequest
    ) -> MetadataResponse | Coroutine[Any, Any, MetadataResponse]:
        """Describe topics and the leaders of their partitions.

        The response comes from this broker's copy of the metadata. For unknown topics, and for a
        list of all topics, the broker first tries to bring that copy up to date.

        Raises:
            RefusedError: This broker has lost its lease, so its metadata may be stale; or the
                request lists too many duplicate topics.
        """
        if self._is_starting_alone():
            return self._respond_after_start(call, request)
        return self._respond(call, request)

    def _is_starting_alone(self) -> bool:
        """Whether this broker is about to register, and needs no other host for that."""
        node, quorum = self._node, self._quorum
        if node.is_caught_up or not quorum.is_local:
            return False
        return not (node.closing or node.storage.is_final) and quorum.full is None

    async def _respond_after_start(self, call: Call, request: MetadataRequest) -> MetadataResponse:
        """Wait for the start: a refused client would back off for longer than the start takes."""
        loop = self._node.loop
        deadline_s = loop.time() + CATCH_UP_TIMEOUT_S
        while self._is_starting_alone() and loop.time() < deadline_s:  # noqa: ASYNC110 - only at start
            await asyncio.sleep(_START_POLL_S)
        response = self._respond(call, request)
        return response if isinstance(response, MetadataResponse) else await response

    def _respond(
        self, call: Call, request: MetadataRequest
    ) -> MetadataResponse | Coroutine[Any, Any, MetadataResponse]:
        if request.topics is None:
            known = not self._quorum.has_quorum
        elif self._node.is_lease_expired():
            detail = (
                "this broker runs, but has not heard from the controller for too long; it serves"
                " records again when it reaches a majority of the voters"
            )
            raise RefusedError(ErrorCode.NO_QUORUM, detail)
        else:
            topics = self._node.state.topics
            known = all(name in topics for name in request.topics)
        if not known:
            return self._catch_up_and_describe(call, request)
        return TimeSlice(self._node.server, self._node.steady_s).start(
            self._describe(call, request)
        )

    async def _catch_up_and_describe(
        self, call: Call, request: MetadataRequest
    ) -> MetadataResponse:
        """Catch up with all acknowledged metadata changes, then respond."""
        node = self._node
        fresh = await self._quorum.catch_up(
            LISTING_CATCH_UP_S if request.topics is None else CATCH_UP_TIMEOUT_S
        )
        time_slice = TimeSlice(node.server, node.steady_s)
        if request.topics is None:
            await time_slice.wait()  # many listings may have caught up at once
            return await time_slice.run(self._describe(call, request))
        missing = [name for name in request.topics if name not in node.state.topics]
        if COORDINATION_TOPIC in missing and not node.closing:
            missing.remove(COORDINATION_TOPIC)
            await self._topics.create_coordination()
        creates = request.create and node.config.auto_create_topics
        attempts = None
        if missing and creates and not node.closing:
            state, caller = node.state, call.connection.principal
            attempts = await self._topics.create_missing(
                name for name in missing if is_allowed(state, caller, "create", "topic", name)
            )
        # Native producers and consumers always set `create`, but Kafka's need not.
        if fresh and (request.create or not call.connection.serves_brokers):
            for name in missing[:_REPORTED_TOPICS_MAX]:
                if name not in node.state.topics:
                    call.connection.record_refusal(_missing_topic(name, attempts))
        # A stale copy cannot tell that a topic does not exist.
        unknown = ErrorCode.UNKNOWN_TOPIC if fresh else ErrorCode.LEADER_NOT_AVAILABLE
        return await time_slice.run(self._describe(call, request, unknown))

    def _describe(
        self, call: Call, request: MetadataRequest, unknown: ErrorCode = ErrorCode.UNKNOWN_TOPIC
    ) -> Steps[MetadataResponse]:
        state = self._node.state
        names = sorted(state.topics) if request.topics is None else request.topics
        check_duplicates([name for name in request.topics or () if name in state.topics])
        records, alive = list(map(state.topics.get, names)), set(state.live_brokers)
        listener, is_kafka = call.connection.listener, not call.connection.serves_brokers
        brokers = tuple(
            BrokerInfo(number, *address, each.rack)
            for number, each in state.brokers.items()
            if not each.fenced
            and (address := self._node.address_of(number, listener, is_kafka=is_kafka))
        )
        # Kafka's protocol has an error of its own for a leader without the listener.
        unlisted = set() if is_kafka else alive.difference(each.broker_id for each in brokers)
        controller = self._quorum.controller
        topics: list[TopicInfo] = []
        for name, record in zip(names, records, strict=True):
            if topics:
                yield
            if record is None:
                topics.append(TopicInfo(unknown, name, b"", ()))
            else:
                topics.append((yield from self._topic(record, alive, unlisted)))
        return MetadataResponse(
            state.cluster.cluster_id,
            -1 if controller is None or controller in unlisted else controller,
            brokers,
            tuple(topics),
        )

    @staticmethod
    def _topic(topic: TopicRecord, alive: set[int], unlisted: set[int]) -> Steps[TopicInfo]:
        partitions = yield from collect_in_steps(
            PartitionInfo(
                0
                if record.leader >= 0 and record.leader not in unlisted
                else ErrorCode.LEADER_NOT_AVAILABLE,
                number,
                -1 if record.leader in unlisted else record.leader,
                record.leader_epoch,
                record.replicas,
                tuple(each for each in record.proven if each in alive),
            )
            for number, record in enumerate(topic.partitions)
        )
        partitioner = str(topic.overrides.get("partitioner", ""))  # it has no cluster default
        return TopicInfo(0, topic.name, topic.topic_id, tuple(partitions), partitioner)
