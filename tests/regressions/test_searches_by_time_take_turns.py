"""One request with many searches by time held the broker until it had opened a batch for each."""

from __future__ import annotations

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import (
    HealthRequest,
    HealthResponse,
    ListOffsetsRequest,
    OffsetQuery,
    encode_batch,
)
from tests.broker.raw import RawClient

RECORDS = 50_000


def test_another_request_is_answered_first() -> None:
    deltas = list(range(RECORDS))
    batch = encode_batch([b""] * RECORDS, base_timestamp_ms=0, timestamp_deltas=deltas)
    times_ms = deltas[::1_000]
    with EmbeddedBroker() as running, RawClient(running.address) as client:
        client.create_topic("t", retention_ms="-1")
        assert not client.produce_batch("t", batch).error
        request = ListOffsetsRequest(tuple(OffsetQuery("t", 0, each) for each in times_ms))
        client.socket.sendall(client.encode(request) + client.encode(HealthRequest()))
        assert isinstance(client.receive(), HealthResponse)
        assert [each.offset for each in client.receive().partitions] == times_ms
