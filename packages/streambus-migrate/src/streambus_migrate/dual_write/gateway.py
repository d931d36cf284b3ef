"""The producers' gateway, which appears as a single-broker Kafka cluster.

Producers need four APIs. Consumers must read directly from a cluster, and transactions cannot span
two clusters, so both are rejected with error messages that clients display.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from streambus_migrate.errors import MigrateError, SourceError
from streambus_protocol import kafka
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.errors import KafkaProtocolError
from streambus_protocol.kafka.messages.api_versions import (
    ApiVersion,
    ApiVersionsRequest,
    ApiVersionsResponse,
)
from streambus_protocol.kafka.messages.find_coordinator import (
    Coordinator,
    FindCoordinatorRequest,
    FindCoordinatorResponse,
)
from streambus_protocol.kafka.messages.init_producer_id import (
    InitProducerIdRequest,
    InitProducerIdResponse,
)
from streambus_protocol.kafka.messages.metadata import (
    MetadataRequest,
    MetadataResponse,
    MetadataResponseBroker,
    MetadataResponseTopic,
)
from streambus_protocol.kafka.messages.produce import ProduceRequest, ProduceResponse

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_migrate.dual_write.routing import Router
    from streambus_migrate.source.cluster import KafkaCluster

    _Lookup = tuple[KafkaCluster, frozenset[str] | None, bool]

NODE_ID = 1
_API_VERSIONS, _PRODUCE = 18, 0
_KEY_TYPE_GROUP = 0
_MAX_VERSIONS = {
    "ApiVersions": 4,
    "Metadata": 9,  # later versions of these two name topics by ids, which differ between clusters
    "Produce": 12,
    "InitProducerId": 4,
    # Clients infer the record format from these versions. No consumer is served.
    "Fetch": 12,
    "ListOffsets": 7,
    "FindCoordinator": 4,
}
"""The highest advertised version of each API."""
_READ_BYTES = 256 * 1024
_IN_FLIGHT_MAX = 100
_CLOSE_TIMEOUT_S = 15.0
_METADATA_WAIT_S = 2.0
"""After this long, a cluster's last known metadata is served instead."""
_PRODUCERS_ONLY = "this address is for producers: consumers read from one of the clusters"
_NO_TRANSACTIONS = (
    "a transaction cannot span two clusters: connect this producer directly to one cluster"
)


class Gateway:
    """Serves Kafka's producers as if it were a cluster of one broker.

    Args:
        source: Kafka, which knows all topics and allocates producer ids.
        router: Forwards each batch to its topic's primary cluster.
        tell: Called with a message about each rejected client.
        topics: The metadata to serve until a cluster reports newer.
    """

    def __init__(
        self,
        source: KafkaCluster,
        router: Router,
        tell: Callable[[str], None],
        topics: dict[str, MetadataResponseTopic],
    ) -> None:
        self._source = source
        self._router = router
        self._notify = tell
        self._server: asyncio.Server | None = None
        self._advertised = ("", 0)
        self._topics = topics  # the latest metadata
        self._lookups: dict[_Lookup, asyncio.Task[bool]] = {}
        self._clients: set[asyncio.Task[None]] = set()
        self._connection_count = 0

    async def listen(self, host: str, port: int, advertised: tuple[str, int] | None) -> str:
        """Serve producers from now on.

        Args:
            host: A name or an address of this machine.
            port: The port to bind; 0 selects a free port.
            advertised: Host and port to advertise to producers, if different.

        Returns:
            The actual ``host:port``.

        Raises:
            OSError: The address cannot be bound.
        """
        self._server = await asyncio.start_server(self._accept, host, port)
        bound_port = self._server.sockets[0].getsockname()[1]
        self._advertised = advertised or (host, bound_port)
        return f"{host}:{bound_port}"

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connection_count += 1
        task = asyncio.get_running_loop().create_task(
            self._serve(reader, writer, self._connection_count)
        )
        self._clients.add(task)
        task.add_done_callback(self._clients.discard)

    async def close(self) -> None:
        """Stop taking requests, complete the pending ones, and close the connections."""
        if self._server is not None:
            self._server.close()
        tasks = [*self._clients, *self._lookups.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, client: int
    ) -> None:
        responses: asyncio.Queue[tuple[kafka.RequestHeader, Any] | None]
        responses = asyncio.Queue(_IN_FLIGHT_MAX)
        writer_task = asyncio.create_task(self._write_responses(writer, responses))
        decoder = kafka.FrameDecoder()
        try:
            while data := await reader.read(_READ_BYTES):
                for frame in decoder.receive(data):
                    header = kafka.read_request_header(frame)
                    await responses.put((header, await self._handle_request(frame, header, client)))
        except (KafkaProtocolError, _UnsupportedApiError) as error:
            peer = writer.get_extra_info("peername")
            self._notify(f"a client at {peer[0] if peer else '?'} was rejected: {error}")
        except ConnectionError, asyncio.CancelledError:
            pass  # requests already received are still forwarded and get responses
        try:
            async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                await responses.put(None)
                await writer_task
        except TimeoutError:
            writer_task.cancel()
        finally:
            writer.close()

    async def _write_responses(
        self,
        writer: asyncio.StreamWriter,
        responses: asyncio.Queue[tuple[kafka.RequestHeader, Any] | None],
    ) -> None:
        """Write responses in request order; discard them once the connection has failed."""
        while (item := await responses.get()) is not None:
            header, response = item
            try:
                if isinstance(response, asyncio.Task):
                    response = await response
                if response is not None and not writer.is_closing():
                    version, correlation_id = header.api_version, header.correlation_id
                    if header.api_key == _API_VERSIONS and response.error_code:
                        version = 0  # a client can decode this, whichever version it sent
                    writer.write(kafka.encode_response(response, version, correlation_id))
                    await writer.drain()
            except ConnectionError:
                writer.close()

    async def _handle_request(self, frame: bytes, header: kafka.RequestHeader, client: int) -> Any:
        """Return the response, a task that produces the response, or None for no response.

        Raises:
            KafkaProtocolError: The frame is not a valid request.
            _UnsupportedApiError: The gateway does not serve this API.
        """
        if header.api_key == _API_VERSIONS and header.api_version > _MAX_VERSIONS["ApiVersions"]:
            return _api_versions_response(KafkaErrorCode.UNSUPPORTED_VERSION)
        match kafka.decode_request(frame, header):
            case ApiVersionsRequest():
                return _api_versions_response(KafkaErrorCode.NONE)
            case ProduceRequest(transactional_id=None) as request:
                task = await self._router.produce(request, client)
                return task if request.acks else asyncio.create_task(_without_response(task))
            case MetadataRequest() as request:
                return await self._handle_metadata(request, header.api_version)
            case InitProducerIdRequest(transactional_id=None) as request:
                return await self._init_producer_id(request)
            case FindCoordinatorRequest() as request:
                return _reject_find_coordinator(request)
        raise _UnsupportedApiError(f"it sends {kafka.APIS[header.api_key].name}; {_PRODUCERS_ONLY}")

    async def _handle_metadata(self, request: MetadataRequest, version: int) -> MetadataResponse:
        """Return the primaries' metadata, with the gateway as the leader of every partition."""
        host, port = self._advertised
        brokers = (MetadataResponseBroker(NODE_ID, host, port),)
        names = None
        if request.topics or (request.topics is not None and version):
            names = [topic.name or "" for topic in request.topics]
        unknown = KafkaErrorCode.LEADER_NOT_AVAILABLE
        if await self._refresh_topics(names, create=request.allow_auto_topic_creation):
            unknown = KafkaErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        wanted = self._topics if names is None else names
        found = {name: self._topics[name] for name in wanted if name in self._topics}
        topics = [
            topic._replace(
                partitions=tuple(
                    partition._replace(
                        leader_id=NODE_ID, leader_epoch=-1, replica_nodes=(NODE_ID,),
                        isr_nodes=(NODE_ID,), offline_replicas=(), error_code=0,
                    )
                    for partition in topic.partitions
                )
            )
            for topic in found.values()
        ]  # fmt: skip
        topics += [
            MetadataResponseTopic(unknown, name) for name in names or () if name not in found
        ]
        return MetadataResponse(0, brokers, self._source.cluster_id, NODE_ID, tuple(topics))

    async def _refresh_topics(self, names: list[str] | None, *, create: bool) -> bool:
        """Ask the primaries of these topics, or of all; return whether they responded in time."""
        primary = self._router.primary
        named = self._router.target_topics if names is None else names
        lookups: list[_Lookup] = [(self._source, None, False)] if names is None else []
        lookups += [
            (cluster, frozenset(name for name in named if primary(name) is cluster), create)
            for cluster in set(map(primary, named))
        ]
        for lookup in lookups:
            if lookup not in self._lookups:
                self._lookups[lookup] = asyncio.create_task(self._look_up(*lookup))
        if tasks := [self._lookups[lookup] for lookup in lookups]:
            await asyncio.wait(tasks, timeout=_METADATA_WAIT_S)
        return all(task.done() and task.result() for task in tasks)

    async def _look_up(
        self, cluster: KafkaCluster, names: frozenset[str] | None, create: bool
    ) -> bool:
        try:
            found = await cluster.topics(names, create=create and cluster is self._source)
        except SourceError as error:
            self._notify(str(error))
            return False
        finally:
            del self._lookups[cluster, names, create]
        for name in names or {*self._topics, *found}:
            if self._router.primary(name) is cluster:
                self._topics.pop(name, None)
                if name in found:
                    self._topics[name] = found[name]
        return True

    async def _init_producer_id(self, request: InitProducerIdRequest) -> InitProducerIdResponse:
        """Request a producer id from Kafka, so that only one cluster allocates producer ids."""
        try:
            response: InitProducerIdResponse = await self._source.request(request)
        except SourceError as error:
            self._notify(str(error))
            return InitProducerIdResponse(error_code=KafkaErrorCode.COORDINATOR_NOT_AVAILABLE)
        return response


class _UnsupportedApiError(MigrateError):
    """A client sent a request that only a real cluster can serve."""


def _api_versions_response(code: KafkaErrorCode) -> ApiVersionsResponse:
    """List the served APIs. After an error, clients retry with a version from this list."""
    offered = tuple(
        # Advertise Produce from version 0, as Kafka does (KAFKA-18659).
        ApiVersion(api.key, api.version_min * (api.key != _PRODUCE), _MAX_VERSIONS[api.name])
        for api in kafka.APIS.values()
        if api.name in _MAX_VERSIONS
    )
    return ApiVersionsResponse(code, offered)


def _reject_find_coordinator(request: FindCoordinatorRequest) -> FindCoordinatorResponse:
    """Reject groups and transactions with an error message that clients display."""
    code, problem = KafkaErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, _NO_TRANSACTIONS
    if request.key_type == _KEY_TYPE_GROUP:
        code, problem = KafkaErrorCode.GROUP_AUTHORIZATION_FAILED, _PRODUCERS_ONLY
    coordinators = tuple(
        Coordinator(key, -1, "", -1, code, problem) for key in request.coordinator_keys
    )
    return FindCoordinatorResponse(0, code, problem, -1, "", -1, coordinators)


async def _without_response(task: asyncio.Task[ProduceResponse]) -> None:
    """Wait for an acks=0 write to complete.

    Raises:
        ConnectionAbortedError: The write failed. Closing the connection signals this, as in Kafka.
    """
    for topic in (await task).responses:
        for partition in topic.partition_responses:
            if partition.error_code:
                raise ConnectionAbortedError(
                    f"{topic.name} refused records: {partition.error_message}"
                )
