"""A member's requests to its coordinator, step by step."""

from __future__ import annotations

from random import Random

from streambus_client._consumer.membership import Membership
from streambus_client._group.requests import send_heartbeat
from streambus_client._network.operations import Call, Session
from streambus_client._options import ClientOptions
from streambus_protocol import (
    COORDINATION_PARTITIONS,
    COORDINATION_TOPIC,
    BrokerInfo,
    MetadataResponse,
    PartitionInfo,
    TopicInfo,
)


def test_a_busy_coordinator_is_given_more_time_after_each_failure() -> None:
    """Otherwise a thousand members that join at once would retry forever."""
    options = ClientOptions.make(
        "broker:1", client_id="c", connect_timeout_ms=1, request_timeout_ms=1, retry_backoff_ms=1,
        retry_backoff_ms_max=1, metadata_age_ms_max=1e9, random=Random(1),
    )  # fmt: skip
    session = Session(options, lambda: 0.0)
    partitions = tuple(
        PartitionInfo(0, number, 1, 0, (1,), (1,)) for number in range(COORDINATION_PARTITIONS)
    )
    topic = TopicInfo(0, COORDINATION_TOPIC, b"", partitions)
    answer = MetadataResponse("id", 1, (BrokerInfo(1, "broker", 1, None),), (topic,))
    session.cluster.apply(answer, [COORDINATION_TOPIC], options.addresses[0], 0.0)
    membership = Membership(
        "g",
        name=None,
        client_id="c",
        rack=None,
        draw_id=lambda: "m",
        handler_timeout_s=1.0,
    )
    times = []
    for failures in range(6):
        call = next(send_heartbeat(session, membership, failures))
        assert isinstance(call, Call)
        times.append(call.timeout_s - call.holds_s)
    assert times == [1.5, 3, 6, 12, 24, 24]
