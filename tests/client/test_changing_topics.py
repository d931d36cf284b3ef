"""Topics that are deleted, recreated, missing or paused while clients are running."""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING, Any

import pytest

from streambus_client import Admin, Producer, TopicPartition
from streambus_client.errors import ClientError, PartitionNotFoundError, TopicNotFoundError
from tests.client.both import SHELLS, ClientFactory, maybe_await, run_on

if TYPE_CHECKING:
    from collections.abc import Callable

DEADLINE_S = 40.0


async def read(consumer: Any, count: int) -> list[bytes]:
    """Read the given number of records, ignoring errors."""
    seen: list[bytes] = []
    deadline = time.monotonic() + DEADLINE_S
    while len(seen) < count:
        assert time.monotonic() < deadline, seen
        try:
            seen += [record.value for record in await maybe_await(consumer.poll(timeout=0.5))]
        except TopicNotFoundError:
            continue
    return seen


def make_again(address: str, topic: str, partitions: int = 1) -> None:
    with Admin(address) as admin:
        admin.delete_topic(topic)
        admin.create_topic(topic, partitions=partitions, config={"retention_ms": -1})


@pytest.mark.parametrize("name", SHELLS)
def test_missing_topics_do_not_keep_others_from_being_read(
    name: str, address: str, new_topic: Callable[..., str]
) -> None:
    living, deleted = new_topic(), new_topic()
    absent = f"{living}-absent"

    async def scenario(shell: ClientFactory) -> None:
        async with (
            shell.producer(address) as producer,
            shell.consumer(address, [living, deleted, absent], start="earliest") as consumer,
        ):
            await maybe_await(producer.send(living, b"1"))
            assert await read(consumer, 1) == [b"1"]
            with Admin(address) as admin:
                admin.delete_topic(deleted)
            await maybe_await(producer.send(living, b"2"))
            assert await read(consumer, 1) == [b"2"]
            errors = 0
            end = time.monotonic() + 1.5
            while time.monotonic() < end:
                try:
                    await maybe_await(consumer.poll(timeout=0.1))
                except TopicNotFoundError:
                    errors += 1
            assert errors <= 2, "each missing topic is told of once in a while"
            with Admin(address) as admin:
                admin.create_topic(absent)
            await maybe_await(producer.send(absent, b"3"))
            assert await read(consumer, 1) == [b"3"], "it is noticed when it comes"

    run_on(name, scenario)


def test_single_missing_topic_is_polled_infrequently(address: str) -> None:
    from streambus_client import Consumer

    with Consumer(address, "nowhere", start="earliest") as consumer:
        errors = 0
        end = time.monotonic() + 1.5
        while time.monotonic() < end:
            with pytest.raises(TopicNotFoundError):
                consumer.poll(timeout=5)
            errors += 1
    assert 2 <= errors <= 60


@pytest.mark.parametrize("name", SHELLS)
@pytest.mark.parametrize("new_count", [2, 30])
def test_recreated_topic_is_read_from_first_record(
    name: str, new_count: int, address: str, new_topic: Callable[..., str], caplog: Any
) -> None:
    """With more records than the old one had, and with fewer; the consumer is away meanwhile."""
    topic = new_topic()

    async def scenario(shell: ClientFactory) -> None:
        async with (
            shell.producer(address) as producer,
            shell.consumer(address, topic, start="latest", fetch_wait_ms=50) as consumer,
        ):
            await maybe_await(consumer.positions())
            for number in range(10):
                await maybe_await(producer.send(topic, b"old %d" % number))
            assert len(await read(consumer, 10)) == 10
            time.sleep(0.2)  # let the last fetch complete, so no response reveals the deletion
            make_again(address, topic)
            with caplog.at_level(logging.WARNING, "streambus_client"):
                sent = [b"new %d" % number for number in range(new_count)]
                for value in sent:
                    await maybe_await(producer.send(topic, value))
                assert await read(consumer, new_count) == sent
            assert "deleted and re-created" in caplog.text

    run_on(name, scenario)


@pytest.mark.parametrize("name", SHELLS)
def test_topic_recreated_with_fewer_partitions_stays_usable(
    name: str, address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic(partitions=5)

    async def scenario(shell: ClientFactory) -> None:
        async with (
            shell.producer(address) as producer,
            shell.consumer(address, topic, start="earliest", fetch_wait_ms=50) as consumer,
            shell.consumer(address, start="earliest", fetch_wait_ms=50) as assigned,
        ):
            assigned.assign([(topic, 0), (topic, 4)])
            for number in range(20):
                await maybe_await(producer.send(topic, b"", key=b"%d" % number))
            assert len(await read(consumer, 20)) == 20
            await maybe_await(assigned.poll(timeout=DEADLINE_S))
            make_again(address, topic, partitions=2)
            for number in range(20):
                await maybe_await(producer.send(topic, b"%d" % number, key=b"%d" % number))
            seen: set[bytes] = set()  # some may come twice: the fetch under way named no topic id
            while len(seen) < 20:
                seen.update(await read(consumer, 1))
            assert consumer.assignment() == [TopicPartition(topic, 0), TopicPartition(topic, 1)]
            with pytest.raises(PartitionNotFoundError, match="it has 0 to 1"):
                for _ in range(100):
                    await maybe_await(assigned.poll(timeout=0.2))

    run_on(name, scenario)


@pytest.mark.parametrize("name", SHELLS)
def test_records_for_removed_partition_are_rerouted(
    name: str, address: str, new_topic: Callable[..., str], caplog: Any
) -> None:
    """All records move, except records with an explicit partition, even within one batch."""
    topic = new_topic(partitions=6)

    async def scenario(shell: ClientFactory) -> None:
        async with shell.producer(address, linger_ms=1_000, partitioner="crc32") as producer:
            await maybe_await(producer.send(topic, b"", partition=0))  # it knows of six partitions
            make_again(address, topic, partitions=2)
            keyed = [
                await maybe_await(
                    producer.submit(topic, b"%d" % n, key=b"%d" % (n % 20), headers={"n": b""})
                )
                for n in range(200)
            ]
            unkeyed = [await maybe_await(producer.submit(topic, b"unkeyed")) for _ in range(20)]
            pinned = [
                await maybe_await(producer.submit(topic, b"pinned", partition=n)) for n in range(6)
            ]
            many = await maybe_await(
                producer.submit_many(topic, [b"many"] * 20, keys=[b"%d" % n for n in range(20)])
            )
            places = {}
            for number, future in enumerate(keyed):
                place = await maybe_await(future.result(timeout=DEADLINE_S))
                places[place.partition, place.offset] = b"%d" % number
            for future in unkeyed:
                place = await maybe_await(future.result(timeout=DEADLINE_S))
                places[place.partition, place.offset] = b"unkeyed"
            for number, future in enumerate(pinned):
                error = await maybe_await(future.exception(timeout=DEADLINE_S))
                assert isinstance(error, PartitionNotFoundError) is (number >= 2), error
            for run in await maybe_await(many.result(timeout=DEADLINE_S)):
                for offset in range(run.first_offset, run.first_offset + run.record_count):
                    places[run.partition, offset] = b"many"
            assert len(places) == 240
        async with shell.consumer(address, topic, start="earliest") as consumer:
            records: list[Any] = []
            while len(records) < 242:
                records += await maybe_await(consumer.poll(1_000, timeout=DEADLINE_S))
        found = {(record.partition, record.offset): record.value for record in records}
        assert found.items() >= places.items()
        of_key: dict[Any, list[int]] = {}
        for record in records:
            if record.headers:
                of_key.setdefault((record.key, record.partition), []).append(int(record.value))
        assert len(of_key) == 20, "a key has one partition"
        assert all(numbers == sorted(numbers) for numbers in of_key.values())

    with caplog.at_level(logging.WARNING, "streambus_client"):
        run_on(name, scenario)
    assert "rerouting pending records" in caplog.text


def test_partitioner_error_fails_rerouted_records(
    address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic(partitions=3)

    def choose(_topic: str, _key: bytes | None, count: int) -> int:
        return 2 if count == 3 else 1 // 0

    with Producer(address, linger_ms=1_000, partitioner=choose) as producer:
        producer.send(topic, b"")
        make_again(address, topic, partitions=1)
        future = producer.submit(topic, b"")
        assert isinstance(future.exception(timeout=DEADLINE_S), ZeroDivisionError | ClientError)


@pytest.mark.parametrize("name", SHELLS)
@pytest.mark.parametrize("prefetch_bytes_max", [0, 100_000])
def test_paused_partitions_keep_their_records_and_stop_no_others(
    name: str, prefetch_bytes_max: int, address: str, new_topic: Callable[..., str]
) -> None:
    topic = new_topic(partitions=3)

    async def scenario(shell: ClientFactory) -> None:
        async with (
            shell.producer(address) as producer,
            shell.consumer(
                address, topic, start="earliest", prefetch_bytes_max=prefetch_bytes_max
            ) as consumer,
        ):
            for number in range(6):
                await maybe_await(producer.send(topic, bytes(100_000), partition=number % 2))
            assert len(await maybe_await(consumer.poll(1, timeout=DEADLINE_S))) == 1
            await maybe_await(consumer.pause((topic, 0), (topic, 1)))
            await maybe_await(producer.send(topic, b"other", partition=2))
            assert await read(consumer, 1) == [b"other"]
            await maybe_await(consumer.resume())
            assert len(await read(consumer, 5)) == 5

    run_on(name, scenario)
