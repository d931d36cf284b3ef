"""Batches that a topic refuses: one invalid record does not fail the others."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from streambus_client.errors import MissingKeyError, RecordTooLargeError
from tests.client.both import SHELLS, ClientFactory, maybe_await, run_on

if TYPE_CHECKING:
    from collections.abc import Callable


@pytest.mark.parametrize("name", SHELLS)
@pytest.mark.parametrize("acks", [1, "all"])
def test_batch_over_topic_limit_is_split(
    name: str, acks: Any, address: str, new_topic: Callable[..., str]
) -> None:
    """Only the record that is too large by itself is refused; the others keep their order."""
    topic = new_topic(max_message_bytes=2_000)
    sizes = [100] * 150 + [5_000] + [100] * 150

    async def scenario(shell: ClientFactory) -> None:
        async with shell.producer(address, acks=acks, linger_ms=50) as producer:
            values = [b"%03d" % number + bytes(size) for number, size in enumerate(sizes)]
            futures = [await maybe_await(producer.submit(topic, value)) for value in values]
            many = await maybe_await(producer.submit_many(topic, values[:150]))
            errors = [await maybe_await(future.exception(timeout=40)) for future in futures]
            assert [number for number, error in enumerate(errors) if error] == [150]
            assert isinstance(errors[150], RecordTooLargeError)
            offsets = [
                (await maybe_await(future.result())).offset
                for future in futures[:150] + futures[151:]
            ]
            assert offsets == list(range(300))
            ranges = await maybe_await(many.result(timeout=40))
            assert sum(each.record_count for each in ranges) == 150
            assert ranges[0].first_offset == 300
            refused = await maybe_await(producer.submit_many(topic, [b"", bytes(5_000), b""]))
            assert isinstance(await maybe_await(refused.exception(timeout=40)), RecordTooLargeError)
        async with shell.consumer(address, topic, start="earliest") as consumer:
            seen: list[Any] = []
            while len(seen) < 452:
                seen += [record.value for record in await maybe_await(consumer.poll(timeout=40))]
        assert seen == values[:150] + values[151:] + values[:150] + [b"", b""]

    run_on(name, scenario)


@pytest.mark.parametrize("name", SHELLS)
def test_keyless_record_fails_no_other_record(
    name: str, address: str, new_topic: Callable[..., str]
) -> None:
    """A compacted topic refuses the batch; the records with a key are sent again, in order."""
    topic = new_topic(cleanup_policy="compact")
    keys = [None if number % 7 == 3 else b"%d" % number for number in range(100)]

    async def scenario(shell: ClientFactory) -> None:
        async with shell.producer(address, linger_ms=50) as producer:
            futures = [
                await maybe_await(
                    producer.submit(topic, b"%d" % number, key=key, headers={"n": b""})
                )
                for number, key in enumerate(keys)
            ]
            errors = [await maybe_await(future.exception(timeout=40)) for future in futures]
            assert [error is None for error in errors] == [key is not None for key in keys]
            assert {type(error) for error in errors if error} == {MissingKeyError}
            places = [
                (await maybe_await(future.result())).offset
                for future, error in zip(futures, errors, strict=True)
                if error is None
            ]
            assert places == list(range(len(places)))
        async with shell.consumer(address, topic, start="earliest") as consumer:
            records = await maybe_await(consumer.poll(timeout=40))
        assert [record.value for record in records] == [key for key in keys if key is not None]

    run_on(name, scenario)
