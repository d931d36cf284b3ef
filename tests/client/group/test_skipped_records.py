"""A member's offset got ahead of its work, and records were never handled."""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import TYPE_CHECKING

import pytest

from streambus_client import Admin, TopicPartition
from streambus_client.errors import TransactionStateError
from streambus_protocol import AlterGroupRequest, GroupOffset
from tests.broker.raw import RawClient
from tests.client.both import SHELLS, ClientFactory, maybe_await, run_on
from tests.client.group.test_groups import WAIT_S_MAX, fill, gather, group_name, some
from tests.client.producer.test_transactions import OurError, block

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client import Record


@pytest.mark.parametrize("shell", SHELLS)
def test_a_seek_commits_nothing_of_an_aborted_transaction(
    shell: str, address: str, new_topic: Callable[..., str]
) -> None:
    topic, group = new_topic(), group_name()
    fill(address, topic, 10)

    async def scenario(clients: ClientFactory) -> None:
        async with (
            clients.producer(address) as producer,
            clients.consumer(address, topic, group=group, start="earliest") as consumer,
        ):
            with suppress(TransactionStateError, OurError):
                async with block(producer.transaction(consumer)):
                    await gather(consumer, 10)
                    await maybe_await(consumer.seek(topic, 0, 5))  # the rest is for the next one
                    raise OurError
        async with clients.consumer(address, topic, group=group, start="earliest") as consumer:
            assert (await some(consumer))[0].offset == 0

    run_on(shell, scenario)


@pytest.mark.parametrize("way", ["run", "poll"])
@pytest.mark.parametrize("shell", SHELLS)
def test_a_member_beyond_the_end_of_the_log_starts_over(
    shell: str, way: str, address: str, new_topic: Callable[..., str]
) -> None:
    topic, group = new_topic(), group_name()
    fill(address, topic, 10)
    where = TopicPartition(topic, 0)
    with Admin(address) as admin, RawClient(address) as raw:
        admin.reset_group(group, {where: 0})
        beyond = AlterGroupRequest(group, (GroupOffset(topic, 0, 1000),), False, False)
        assert not raw.call(beyond).error  # as if the log had lost its end

    async def scenario(clients: ClientFactory) -> None:
        async with clients.consumer(
            address, topic, group=group, out_of_range="earliest"
        ) as consumer:
            handled = []

            def handle(record: Record) -> None:
                handled.append(int(record.value or b""))
                if len(handled) == 10:
                    consumer.stop()

            if way == "run":
                gives_up = threading.Timer(WAIT_S_MAX, consumer.stop)
                gives_up.start()
                await maybe_await(consumer.run(handle, order="partition"))
                gives_up.cancel()
                gives_up.join()
            else:
                handled = await gather(consumer, 10)
            assert handled == list(range(10))
            await maybe_await(consumer.commit())
            assert await maybe_await(consumer.committed()) == {where: 10}

    run_on(shell, scenario)
