"""Write vectors of stored Kafka batches: ``python -m tests.protocol.kafka.stored_vectors``."""

from __future__ import annotations

import json

from streambus_protocol import BatchFlags, ProducerStamp, flatten_headers, kafka
from tools.protocol_vectors import FOLDER

VECTORS = FOLDER / "kafka-batch.json"


def render() -> str:
    """Kafka's batches, and the stored form of each."""
    batches = {
        "hello": kafka.encode_record_batch([b"hello"], base_timestamp_ms=1_700_000_000_000),
        "everything": kafka.encode_record_batch(
            [b"a", None],
            [None, b"k"],
            base_timestamp_ms=5,
            timestamp_deltas=[0, 7],
            flat_headers=[None, flatten_headers([("name", b"value"), ("name", None)])],
            flags=BatchFlags.TRANSACTIONAL,
            producer=ProducerStamp(77, 3, 1000),
            base_offset=2**40,
            leader_epoch=9,
        ),
    }
    rows = [
        {"name": name, "kafka": batch.hex(), "stored": kafka.wrap_record_batch(batch).hex()}
        for name, batch in batches.items()
    ]
    return json.dumps(rows, indent=1) + "\n"


if __name__ == "__main__":
    VECTORS.write_text(render(), encoding="utf-8")
