"""Magic 1 messages are converted to batches that look the same to a consumer."""

from __future__ import annotations

import pytest

from streambus_migrate.source.committed import filter_committed
from streambus_protocol import BatchFlags, Codec, kafka
from streambus_protocol.kafka._compression import compress_records
from tests.protocol.kafka.test_records import old_message

pytest.importorskip("crc32c", reason="the extra 'kafka' is not installed")


@pytest.mark.parametrize("codec", [Codec.NONE, Codec.GZIP])
@pytest.mark.parametrize("append_time", [True, False])
def test_the_codec_and_the_kind_of_timestamp_stay(codec: Codec, append_time: bool) -> None:
    plain = b"v" * 1000
    value = compress_records(codec, old_message(1, 0, plain, time_ms=99)) if codec else plain
    message = old_message(1, 4, value, time_ms=99, attributes=codec | 8 * append_time)
    [batch] = filter_committed(message, (), 0, 5).batches
    found = kafka.decode_record_batch(batch)
    assert (list(found.offsets), list(found.timestamps_ms), found.values) == ([4], [99], [plain])
    assert found.header.codec == codec
    assert bool(found.header.flags & BatchFlags.LOG_APPEND_TIME) == append_time
