"""Over ``queued_bytes_max`` only the oldest frame was read, even if the broker held its connection.

That frame has no time limit, so all other frames waited for it until they timed out.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import kafka
from streambus_protocol.kafka.messages import fetch
from tests.broker.conftest import config_for
from tests.broker.raw import RawClient
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

MIB, FETCHES, WAIT_MS = 1 << 20, 100, 120_000


def test_a_large_request_passes_a_client_whose_fetches_wait(tmp_path: Path) -> None:
    config = config_for(
        tmp_path, kafka_listen="127.0.0.1:0", queued_bytes_max=MIB, fetch_wait_ms_max=WAIT_MS
    )
    wanted = fetch.FetchTopic("t", partitions=(fetch.FetchPartition(0, partition_max_bytes=MIB),))
    request = fetch.FetchRequest(max_wait_ms=WAIT_MS, min_bytes=1, topics=(wanted,))
    frame = kafka.encode_request(request, 12, 1, "")
    with EmbeddedBroker(config) as running, RawClient(running.address) as writer:
        assert running.broker is not None
        node = running.broker.node
        writer.create_topic("t", 2, retention_ms="-1", max_message_bytes=str(4 * MIB))
        wait_until(lambda: not writer.produce("t", b"", partition=1).error)
        with KafkaClient(running.kafka_address or "") as reader:
            reader.socket.sendall(frame * FETCHES + frame[:5])
            wait_until(lambda: node.waits.count == FETCHES)
            assert node.server.held_bytes == 5
            assert not writer.produce("t", bytes(3 * MIB), partition=1).error
            assert node.waits.count == FETCHES
