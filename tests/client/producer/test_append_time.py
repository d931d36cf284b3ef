"""A producer reports the timestamp that consumers will see."""

from functools import partial

import pytest

from streambus_client import Consumer
from tests.client.both import maybe_await, run_on
from tests.client.stage import GroupHarness, both


@both
@pytest.mark.parametrize("idempotent", [False, True])
@pytest.mark.parametrize("timestamp_type", ["create_time", "append_time"])
def test_metadata_has_the_stored_timestamp(shell, idempotent, timestamp_type):
    sent = []

    async def scenario(clients):
        async with clients.producer(stage.address, idempotent=idempotent) as producer:
            send = partial(producer.send, "timed", b"", timestamp_ms=1_000)
            sent.extend([await maybe_await(send()) for _ in range(3)])  # also on the fast path
            future = await maybe_await(producer.submit("timed", b"", timestamp_ms=2_000))
            behind = await maybe_await(send())
            sent.extend([await maybe_await(future.result()), behind])

    with GroupHarness(records=0) as stage:
        stage.admin.create_topic("timed", config={"message_timestamp_type": timestamp_type})
        run_on(shell, scenario)
        with Consumer(stage.address, "timed", start="earliest") as consumer:
            records = iter(consumer)
            stored = {each.offset: each.timestamp_ms for each in [next(records) for _ in sent]}
    assert {each.offset: each.timestamp_ms for each in sent} == stored
    assert (stored[0] == 1_000) == (timestamp_type == "create_time")
