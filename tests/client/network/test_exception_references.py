"""Regression: a blocking producer hung once the program had retained four exceptions.

Each traceback held a connection that was neither returned nor closed. A pool has four per broker.
"""

from __future__ import annotations

from typing import Any

import pytest

from streambus_client import Producer
from streambus_client._blocking._pool import CONNECTIONS_MAX
from streambus_client.errors import InvalidArgumentError, RecordTooLargeError
from streambus_protocol import FRAME_BYTES_MAX
from tests.client.stage import GroupHarness


@pytest.mark.parametrize("error", [InvalidArgumentError, RecordTooLargeError])
def test_sends_continue_after_rejected_records(error: type[Exception]) -> None:
    value: Any = "text" if error is InvalidArgumentError else bytes(FRAME_BYTES_MAX)
    kept = []
    with (
        GroupHarness(records=0) as stage,
        Producer(stage.address, delivery_timeout_ms=10_000) as producer,
    ):
        for number in range(CONNECTIONS_MAX + 1):
            assert producer.send("t", b"").offset == number
            with pytest.raises(error) as caught:
                producer.send("t", value)
            kept.append(caught.value)
