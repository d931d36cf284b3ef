"""The health of the cluster as this broker sees it, for the console and the metrics."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import TYPE_CHECKING

from prometheus_client.metrics_core import GaugeMetricFamily

from streambus_broker.errors import RefusedError
from streambus_broker.http.local_connection import LocalConnection
from streambus_broker.network.calls import TimeSlice
from streambus_broker.network.peers import PeerError
from streambus_broker.status.reporter import redact
from streambus_client import ClusterFacts, assess_cluster
from streambus_protocol import (
    BrokerStatusRequest,
    BrokerStatusResponse,
    DescribeLinksRequest,
    DescribeLinksResponse,
    ErrorCode,
    HealthRequest,
    HealthResponse,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

    from prometheus_client.metrics_core import Metric

    from streambus_broker.http.view import BrokerView
    from streambus_client import ClusterHealth
    from streambus_protocol import LinkDescription

_REQUEST_TIMEOUT_S = 3.0


async def cluster_health(
    broker: BrokerView,
    may_describe: Callable[[str, str], bool] = lambda *_: True,
    topics: Collection[str] | None = None,
) -> ClusterHealth:
    """Request the status of all other brokers concurrently, and assess the cluster's health.

    Args:
        broker: This broker.
        may_describe: Returns whether the caller may see a resource, given its kind and its name.
        topics: The only topics to assess; None for all.
    """
    turn = TimeSlice(broker.node.server, broker.node.steady_s)
    own = await turn.run(broker.status.status(BrokerStatusRequest(with_layout=True)))
    await turn.yield_if_expired()
    own = redact(own, may_describe)
    await turn.yield_if_expired()
    layout = own.layout
    assert layout is not None
    statuses: dict[int, BrokerStatusResponse | HealthResponse] = {own.health.broker_id: own}
    unreachable: dict[int, str] = {}

    async def ask(node_id: int) -> None:
        try:
            statuses[node_id] = await _fetch_status(broker, node_id, may_describe)
        except PeerError as error:
            unreachable[node_id] = str(error)

    others = {*layout.voters, *(each.broker_id for each in layout.members)} - set(statuses)
    async with asyncio.TaskGroup() as group:
        for node_id in sorted(others):
            group.create_task(ask(node_id))
        links = await _describe_links(broker) if layout.has_links and topics is None else ()
    return assess_cluster(ClusterFacts(layout, statuses, unreachable, links=links, topics=topics))


async def _fetch_status(
    broker: BrokerView, node_id: int, may_describe: Callable[[str, str], bool]
) -> BrokerStatusResponse | HealthResponse:
    transport = broker.quorum.transport
    # A broker that has just registered may not be connected yet.
    is_expected = broker.quorum.has_quorum and node_id in broker.node.state.live_brokers
    link = await transport.wait_for_connection(
        node_id, _REQUEST_TIMEOUT_S / 2 if is_expected else 0
    )
    if link is None:
        raise PeerError(transport.problems.get(node_id, "there is no connection to it"))
    try:
        request = BrokerStatusRequest(with_layout=False)
        status = await link.request(request, BrokerStatusResponse, _REQUEST_TIMEOUT_S)
    except PeerError as error:
        if error.code != ErrorCode.UNSUPPORTED_VERSION:
            raise
        return await link.request(HealthRequest(), HealthResponse, _REQUEST_TIMEOUT_S)
    return redact(status, may_describe)


async def _describe_links(broker: BrokerView) -> tuple[LinkDescription, ...] | None:
    credentials = broker.node.server.credentials
    connection = LocalConnection(broker, None if credentials is None else credentials.principal, "")
    try:
        async with asyncio.timeout(_REQUEST_TIMEOUT_S):
            return (await connection.request(DescribeLinksRequest(), DescribeLinksResponse)).links
    except TimeoutError, RefusedError:
        return None


def health_metrics(health: ClusterHealth) -> Iterator[Metric]:
    """Yield the availability gauges, and the counts of findings by code."""
    for name, text, holds in (
        ("write", "every partition accepts records with acks=all", health.can_write),
        ("read", "every acknowledged record can be read", health.can_read),
        ("lose_broker", "the cluster would survive the loss of any broker", health.can_lose_broker),
        ("lose_rack", "the cluster would survive the loss of any rack", health.can_lose_rack),
    ):
        value = None if holds is None else float(holds)
        yield GaugeMetricFamily(f"streambus_cluster_can_{name}", f"1 if {text}.", value)
    for name, found in (("problems", health.problems), ("warnings", health.warnings)):
        text = f"The {name} that `streambus cluster health` reports."
        family = GaugeMetricFamily(f"streambus_cluster_{name}", text, labels=["code"])
        for code, count in Counter(each.code for each in found).items():
            family.add_metric([code], count)
        yield family
