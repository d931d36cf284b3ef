"""A long-running consumer does not retain delivered records."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.client.both import SHELLS, ClientFactory, maybe_await, run_on

if TYPE_CHECKING:
    from collections.abc import Callable


@pytest.mark.parametrize("group", [None, "memory"])
@pytest.mark.parametrize("name", SHELLS)
def test_consumer_keeps_undo_state_of_last_call_only(
    name: str, group: str | None, address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic()

    async def scenario(shell: ClientFactory) -> None:
        async with (
            shell.producer(address, acks=1) as producer,
            shell.consumer(
                address, topic, start="earliest", fetch_wait_ms=1, group=group and group + topic
            ) as consumer,
        ):
            for _ in range(20):
                await maybe_await(producer.send(topic, b""))
                while not await maybe_await(consumer.poll(timeout=40)):
                    pass
            assert len(consumer._core.fetcher.undo) <= 1

    run_on(name, scenario)
