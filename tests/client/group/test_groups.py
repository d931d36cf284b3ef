"""Consumer groups on a real broker, with blocking and async clients."""

from __future__ import annotations

import itertools
import time
from contextlib import aclosing
from typing import TYPE_CHECKING, Any

import anyio
import pytest

from streambus_client import Admin, Consumer, Producer, Retry, TopicPartition
from streambus_client.errors import (
    ClientError,
    GroupNotEmptyError,
    GroupNotFoundError,
    InvalidArgumentError,
    MemberExistsError,
    OffsetOutOfRangeError,
    PartitionLostError,
    TopicNotFoundError,
)
from streambus_protocol import COORDINATION_TOPIC
from tests.client.both import SHELLS, ClientFactory, maybe_await, run_on

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client import Record

WAIT_S_MAX = 60.0
_numbers = itertools.count()


def group_name() -> str:
    return f"g{next(_numbers)}"


def fill(address: str, topic: str, count: int, first: int = 0) -> None:
    """Write numbers; a key is a number modulo 5."""
    with Producer(address) as producer:
        for number in range(first, first + count):
            producer.submit(topic, b"%d" % number, key=b"%d" % (number % 5))
        producer.flush()


async def some(consumer: Any) -> list[Any]:
    """Poll until there are records."""
    with anyio.fail_after(WAIT_S_MAX):
        while not (records := await maybe_await(consumer.poll(timeout=1.0))):
            await anyio.sleep(0)
    return list(records)


async def gather(consumer: Any, count: int) -> list[int]:
    """Poll until the given number of records has arrived."""
    found: list[int] = []
    with anyio.fail_after(WAIT_S_MAX):
        while len(found) < count:
            found += [int(record.value) for record in await maybe_await(consumer.poll(timeout=0.1))]
            await anyio.sleep(0)
    return found


@pytest.mark.parametrize("shell", SHELLS)
def test_members_share_partitions_and_survivor_takes_over(
    shell: str, address: str, new_topic: Callable[..., str]
) -> None:
    topic, group = new_topic(partitions=4), group_name()
    fill(address, topic, 100)

    async def scenario(clients: ClientFactory) -> None:
        assigned: list[TopicPartition] = []
        revoked: list[TopicPartition] = []
        options = {"group": group, "start": "earliest"}
        async with clients.consumer(
            address, topic, on_assigned=assigned.extend, on_revoked=revoked.extend, **options
        ) as one:
            found = await gather(one, 100)
            assert sorted(assigned) == [TopicPartition(topic, number) for number in range(4)]
            async with clients.consumer(address, topic, **options) as two:
                with anyio.fail_after(WAIT_S_MAX):
                    while len(two.assignment()) < 2:
                        await maybe_await(one.poll(timeout=0.05))
                        await maybe_await(two.poll(timeout=0.05))
                assert sorted([*one.assignment(), *two.assignment()]) == sorted(assigned[:4])
                assert sorted(revoked) == sorted(two.assignment())
                fill(address, topic, 100, first=100)
                with anyio.fail_after(WAIT_S_MAX):
                    while len(found) < 200:
                        for each in (one, two):
                            records = await maybe_await(each.poll(timeout=0.05))
                            found += [int(record.value) for record in records]
                await maybe_await(two.commit())
            fill(address, topic, 100, first=200)
            found += await gather(one, 100)
            await maybe_await(one.commit())
            committed = await maybe_await(one.committed())
            assert sum(committed.values()) == 300
            assert one.health().ok
        assert sorted(found) == list(range(300))

    run_on(shell, scenario)


@pytest.mark.parametrize("shell", SHELLS)
def test_record_is_done_when_next_one_is_requested(
    shell: str, address: str, new_topic: Callable[..., str]
) -> None:
    topic, group = new_topic(), group_name()
    fill(address, topic, 20)

    async def scenario(clients: ClientFactory) -> None:
        with pytest.raises(ZeroDivisionError):
            async with (
                clients.consumer(address, topic, group=group, start="earliest") as consumer,
                aclosing(clients.iterate(consumer)) as records,
            ):
                async for record in records:
                    1 // (7 - int(record.value))
        async with clients.consumer(address, topic, group=group) as consumer:
            assert await maybe_await(consumer.committed()) == {TopicPartition(topic, 0): 7}
            assert (await gather(consumer, 1))[0] == 7

    run_on(shell, scenario)


@pytest.mark.parametrize("shell", SHELLS)
def test_done_records_after_gap_are_not_redelivered(
    shell: str, address: str, new_topic: Callable[..., str]
) -> None:
    topic, group = new_topic(), group_name()
    fill(address, topic, 10)

    async def scenario(clients: ClientFactory) -> None:
        options: Any = {"group": group, "commit": "manual", "start": "earliest"}
        async with clients.consumer(address, topic, **options) as consumer:
            records = await some(consumer)
            assert len(records) == 10
            for record in records:
                if int(record.value) not in (2, 5):
                    consumer.done(record)
        async with clients.consumer(address, topic, **options) as consumer:
            assert await gather(consumer, 2) == [2, 5]
            await maybe_await(consumer.commit())
        async with clients.consumer(address, topic, **options) as consumer:
            assert await maybe_await(consumer.poll(timeout=0.3)) == []

    run_on(shell, scenario)


@pytest.mark.parametrize("shell", SHELLS)
def test_workers_keep_key_order_and_dead_letter_failures(
    shell: str, address: str, new_topic: Callable[..., str]
) -> None:
    topic, dead, group = new_topic(partitions=2), new_topic(), group_name()
    fill(address, topic, 200)
    handled: dict[bytes | None, list[int]] = {}
    tries = 0

    async def scenario(clients: ClientFactory) -> None:
        async with clients.consumer(address, topic, group=group, start="earliest") as consumer:

            def handle(record: Record) -> None:
                nonlocal tries
                number = int(record.value or b"")
                if number == 50:
                    tries += 1
                    raise ValueError("fifty")
                handled.setdefault(record.key, []).append(number)
                if sum(map(len, handled.values())) == 199:
                    consumer.stop()

            retry = Retry(3, wait_ms=5)
            with anyio.fail_after(WAIT_S_MAX):
                await maybe_await(consumer.run(handle, workers=8, retry=retry, dead_letters=dead))
        assert tries == 3
        for number, key in enumerate((b"0", b"1", b"2", b"3", b"4")):
            assert handled[key] == [each for each in range(number, 200, 5) if each != 50]
        async with clients.consumer(address, dead, start="earliest") as consumer:
            (record,) = await maybe_await(consumer.poll(timeout=WAIT_S_MAX))
            headers = dict(record.headers)
            assert (record.value, headers["streambus.topic"]) == (b"50", topic.encode())
            assert headers["streambus.error"] == b"ValueError: fifty"
        async with clients.consumer(address, topic, group=group) as consumer:
            assert await maybe_await(consumer.poll(timeout=0.3)) == []

    run_on(shell, scenario)


@pytest.mark.parametrize("shell", SHELLS)
def test_records_left_by_run_reach_next_run_or_poll(
    shell: str, address: str, new_topic: Callable[..., str]
) -> None:
    """Hundreds of records were taken ahead for the workers when it ended."""
    topic = new_topic(partitions=2)
    fill(address, topic, 300)

    async def scenario(clients: ClientFactory) -> None:
        seen: set[int] = set()
        async with clients.consumer(
            address, topic, group=group_name(), start="earliest"
        ) as consumer:

            def handle(record: Record) -> None:
                number = int(record.value or b"")
                if not seen:
                    seen.add(number)
                    raise ValueError("the first")
                seen.add(number)
                if len(seen) >= 20:
                    consumer.stop()

            with pytest.raises(ValueError, match="the first"):
                await maybe_await(consumer.run(handle, order="partition"))
            with anyio.fail_after(WAIT_S_MAX):
                await maybe_await(consumer.run(handle, order="partition"))
                while len(seen) < 300:
                    seen.update(
                        int(each.value) for each in await maybe_await(consumer.poll(timeout=0.1))
                    )
            await maybe_await(consumer.commit())
            assert sum((await maybe_await(consumer.committed())).values()) == 300

    run_on(shell, scenario)


@pytest.mark.parametrize("shell", SHELLS)
def test_permanent_handler_failure_ends_run_and_redelivers_record(
    shell: str, address: str, new_topic: Callable[..., str]
) -> None:
    topic, group = new_topic(), group_name()
    fill(address, topic, 10)

    async def scenario(clients: ClientFactory) -> None:
        def handle(record: Record) -> None:
            if record.value == b"3":
                raise ValueError("three")

        async with clients.consumer(address, topic, group=group, start="earliest") as consumer:
            with pytest.raises(ValueError, match="three"), anyio.fail_after(WAIT_S_MAX):
                await maybe_await(consumer.run(handle, order="partition"))
        async with clients.consumer(address, topic, group=group) as consumer:
            assert (await gather(consumer, 1))[0] == 3

    run_on(shell, scenario)


@pytest.mark.parametrize("shell", ["blocking", "asyncio"])
def test_slow_member_loses_partitions_and_rejoins_on_poll(
    shell: str, address: str, new_topic: Callable[..., str]
) -> None:
    topic, group = new_topic(partitions=2), group_name()
    fill(address, topic, 20)

    async def scenario(clients: ClientFactory) -> None:
        revoked: list[TopicPartition] = []
        options: Any = {"group": group, "start": "earliest", "commit": "manual"}
        async with clients.consumer(
            address, topic, handler_timeout_ms=300, on_revoked=revoked.extend, **options
        ) as slow:
            records = await some(slow)
            async with clients.consumer(address, topic, **options) as other:
                found: list[bytes] = []
                with anyio.fail_after(WAIT_S_MAX):
                    while len(found) < 20:  # all of it, although the first one had some in hand
                        polled = await maybe_await(other.poll(timeout=0.1))
                        found += [record.value for record in polled]
                        await anyio.sleep(0.01)
                with pytest.raises(PartitionLostError):
                    slow.done(records[0])
                with anyio.fail_after(WAIT_S_MAX):
                    while not slow.assignment() or not revoked:
                        await maybe_await(slow.poll(timeout=0.05))
                        await maybe_await(other.poll(timeout=0.05))

    run_on(shell, scenario)


@pytest.mark.parametrize("shell", ["blocking", "asyncio"])
def test_unsupported_group_operations_are_reported(
    shell: str, address: str, new_topic: Callable[..., str]
) -> None:
    topic, group = new_topic(), group_name()

    async def scenario(clients: ClientFactory) -> None:
        async with clients.consumer(address, topic) as alone:
            for refused in (alone.commit, alone.committed):
                with pytest.raises(InvalidArgumentError, match="group="):
                    await maybe_await(refused())
            assert alone.health().ok
        async with clients.consumer(address, topic, group=group, member_name="left") as one:
            await maybe_await(one.poll(timeout=0.2))
            with pytest.raises(InvalidArgumentError, match="assigned by the group"):
                one.assign([(topic, 0)])
            async with clients.consumer(address, topic, group=group, member_name="left") as two:
                with pytest.raises(MemberExistsError, match="is already active"):
                    await maybe_await(two.poll(timeout=WAIT_S_MAX))
        for missing in ("missing", "miss*"):
            async with clients.consumer(address, missing, group=group_name()) as consumer:
                with pytest.raises(TopicNotFoundError, match="no topic matches"):
                    await maybe_await(consumer.poll(timeout=WAIT_S_MAX))

    run_on(shell, scenario)


@pytest.mark.parametrize(
    ("options", "argument"),
    [
        ({"group": ""}, "group"),
        ({"group": "g\n"}, "group"),
        ({"member_name": "m"}, "group"),
        ({"group": "g", "commit": "auto"}, "commit"),
        ({"group": "g", "handler_timeout_ms": 0}, "handler_timeout_ms"),
        ({"group": "g", "on_assigned": 5}, "on_assigned"),
    ],
)
def test_wrong_options_are_rejected_immediately(options: dict[str, Any], argument: str) -> None:
    with pytest.raises(InvalidArgumentError) as refused:
        Consumer("127.0.0.1:1", "t", **options)
    assert refused.value.argument == argument


def test_patterns_match_existing_and_new_topics(
    address: str, new_topic: Callable[..., str]
) -> None:
    prefix = f"{group_name()}-"
    with Admin(address) as admin:
        admin.create_topic(f"{prefix}a")
        fill(address, f"{prefix}a", 3)
        with Consumer(address, f"{prefix}*", group=group_name()) as consumer:
            while not consumer.positions():
                consumer.poll(timeout=0.05)
            admin.create_topic(f"{prefix}b")
            fill(address, f"{prefix}b", 2)
            records = consumer.poll(timeout=WAIT_S_MAX)
            assert {record.topic for record in records} == {f"{prefix}b"}


def test_a_partition_that_is_added_later_is_read_from_its_beginning(
    address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic()
    with Consumer(address, topic, group=group_name()) as consumer:  # from the end, as a rule
        deadline = time.monotonic() + WAIT_S_MAX
        while not consumer.positions():
            consumer.poll(timeout=0.05)
            assert time.monotonic() < deadline
        with Admin(address) as admin, Producer(address) as producer:
            admin.alter_topic(topic, partitions=2)
            producer.send(topic, b"early", partition=1)
        (record,) = consumer.poll(timeout=WAIT_S_MAX)
        assert record.value == b"early"


def test_operators_see_groups_and_reset_them(address: str, new_topic: Callable[..., str]) -> None:
    topic, group = new_topic(partitions=2), group_name()
    fill(address, topic, 30)
    with Admin(address) as admin:
        with Consumer(address, topic, group=group, start="earliest") as consumer:
            while len(consumer.assignment()) < 2:
                consumer.poll(max_records=1, timeout=0.1)
            consumer.commit()
            described = admin.describe_group(group)
            assert (described.state, len(described.members)) == ("active", 1)
            assert described.lag == 30 - sum(consumer.committed().values())
            assert all(each.lag_ms is not None for each in described.partitions)
            with pytest.raises(GroupNotEmptyError):
                admin.reset_group(group, {TopicPartition(topic, 0): 0})
        assert group in [each.name for each in admin.list_groups()]
        admin.reset_group(group, {TopicPartition(topic, number): 0 for number in range(2)})
        assert admin.describe_group(group).lag == 30
        with pytest.raises(TopicNotFoundError):
            admin.reset_group(group, {TopicPartition("missing", 0): 0})
        with pytest.raises(OffsetOutOfRangeError, match="where the log ends"):
            admin.reset_group(group, {TopicPartition(topic, 0): 31})
        admin.delete_group(group)
        with pytest.raises(GroupNotFoundError):
            admin.describe_group(group)
        with pytest.raises(ClientError):
            admin.delete_group(group)


def test_clients_cannot_modify_coordinator_topics(
    address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic()
    with Consumer(address, topic, group=group_name()) as consumer:
        consumer.poll(timeout=0.1)
        with Admin(address) as admin, Producer(address) as producer:
            for change in (
                lambda: admin.delete_topic(COORDINATION_TOPIC),
                lambda: admin.alter_topic(COORDINATION_TOPIC, partitions=64),
                lambda: producer.send(COORDINATION_TOPIC, b"forged"),
            ):
                with pytest.raises(ClientError, match="is an internal topic"):
                    change()


@pytest.mark.parametrize("shell", ["blocking", "asyncio"])
def test_held_heartbeat_is_not_overdue(
    shell: str, address: str, new_topic: Callable[..., str], caplog: pytest.LogCaptureFixture
) -> None:
    topic = new_topic()

    async def scenario(clients: ClientFactory) -> None:
        async with clients.consumer(address, topic, group=group_name()) as consumer:
            deadline = time.monotonic() + 3.5  # a heartbeat is held for 3 seconds
            while time.monotonic() < deadline:
                await maybe_await(consumer.poll(timeout=0.5))

    run_on(shell, scenario)
    assert "waiting for" not in caplog.text
