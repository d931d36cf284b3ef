"""An imported mark that cannot be read stopped every start; an import used up all offsets."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgpack
import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import BatchFlags, ErrorCode, ImportRequest, encode_batch
from tests.broker.conftest import config_for
from tests.broker.raw import RawClient

if TYPE_CHECKING:
    from pathlib import Path

NO_PRODUCERS = msgpack.packb([0, []])


def mark(value: Any) -> bytes:
    return encode_batch(
        [msgpack.packb(value)],
        [b"compact"],
        base_timestamp_ms=1_000,
        flags=BatchFlags.CONTROL,
        leader_epoch=0,
    )


@pytest.mark.parametrize(
    ("batches", "end_offset"),
    [
        pytest.param(mark(1), 1, id="no list"),
        pytest.param(mark([1]), 1, id="no fields"),
        pytest.param(mark([1, 0, 0, [], b""]), 1, id="no producers"),
        pytest.param(mark([1, "0", 0, [], NO_PRODUCERS]), 1, id="no offset"),
        pytest.param(mark([1, 9, 0, [], NO_PRODUCERS]), 1, id="cleans behind itself"),
        pytest.param(mark([1, 0, 9, [], NO_PRODUCERS]), 1, id="forgets what is not clean"),
        pytest.param(mark([1, 0, 0, [[1]], NO_PRODUCERS]), 1, id="no history"),
        pytest.param(b"", 2**63 - 1, id="the last offset"),
    ],
)
def test_invalid_import_is_refused_and_the_broker_restarts(
    tmp_path: Path, batches: bytes, end_offset: int
) -> None:
    request = ImportRequest("t", b"", 0, 0, end_offset, -1, -1, batches, 9_000, verbatim=True)
    with EmbeddedBroker(config_for(tmp_path)) as running, RawClient(running.address) as client:
        client.create_topic("t", importing="true")
        assert client.call(request, 2).error == ErrorCode.INVALID_REQUEST
    sound = request._replace(end_offset=1, batches=mark([1, 0, 0, [[5, 0]], NO_PRODUCERS]))
    with EmbeddedBroker(config_for(tmp_path)) as running, RawClient(running.address) as client:
        answer = client.call(sound, 2)
        assert (answer.error, answer.next_offset) == (0, 1)
