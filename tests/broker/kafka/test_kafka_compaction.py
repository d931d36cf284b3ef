"""Compaction failed on records that Kafka's format can represent but the native format cannot.

It wrote an unreadable batch, or raised and left all later topics uncompacted.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, Consumer
from streambus_protocol import HEADERS_MAX, Codec, kafka
from streambus_protocol.kafka._batches import build_record_batch
from streambus_protocol.kafka._records import encode_records
from tests.broker.conftest import config_for
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

KEYS = [b"a", b"b", b"a"]
VALUES = [b"old", b"odd", b"new"]
ANY_TIMESTAMP = {"message.timestamp.after.max.ms": str(2**63 - 1)}


def batch_of(base_ms: int, delta_ms: int, header_count: int) -> bytes:
    """Three records; the second has the delta and the headers."""
    usual = kafka.encode_record_batch(VALUES, KEYS, base_timestamp_ms=0)
    header = kafka.read_record_batch_header(usual)._replace(
        attributes=Codec.GZIP, base_timestamp_ms=base_ms, max_timestamp_ms=base_ms
    )
    flat: list[str | bytes | None] = ["tried", b"again"]
    section = encode_records(VALUES, KEYS, [0, delta_ms, 0], [None, flat * header_count, None])
    return build_record_batch(header, section)


@pytest.mark.parametrize(
    ("base_ms", "delta_ms", "header_count"),
    [(1000, 0, HEADERS_MAX + 1), (1000, 2**63 - 1001, 1), (2**63 - 1, 5, 1)],
    ids=["many headers", "a far timestamp", "a timestamp beyond 64 bits"],
)
def test_the_rest_stays_readable(
    tmp_path: Path, base_ms: int, delta_ms: int, header_count: int
) -> None:
    config = config_for(  # the check refuses a timestamp beyond 64 bits
        tmp_path, kafka_listen="127.0.0.1:0", retention_check_ms=100, kafka_check_records=False
    )
    with EmbeddedBroker(config) as broker, KafkaClient(broker.kafka_address or "") as client:
        client.create("t", 1, {"retention.ms": "-1", "max.compaction.lag.ms": "1", **ANY_TIMESTAMP})
        first = kafka.encode_record_batch([b"first"], [b"a"], base_timestamp_ms=0)
        for batch in (first, batch_of(base_ms, delta_ms, header_count)):
            assert not client.produce("t", batch).error_code
        with Admin(broker.address) as admin:
            admin.alter_topic("t", config={"cleanup_policy": "compact"})
        assert broker.broker is not None
        log = broker.broker.node.logs["t", 0]
        wait_until(lambda: log.compaction.cleaned_to >= 4, "compaction", 20)
        with Consumer(broker.address, "t", start="earliest") as consumer:
            native = consumer.poll(timeout=20)
        assert [(one.offset, one.value) for one in native] == [(2, b"odd"), (3, b"new")]
        assert (len(native[0].headers), native[0].timestamp_ms) == (
            header_count,
            base_ms + delta_ms,
        )
        theirs = client.read("t", offset=2)[0]
        assert (list(theirs.offsets), theirs.values) == ([2, 3], VALUES[1:])
