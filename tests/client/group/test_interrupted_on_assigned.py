"""Records came although ``on_assigned`` had been cancelled halfway, by a timeout around ``poll``.

A program that seeks there, to offsets from its own database, read from the wrong place.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

import anyio

from tests.client.stage import GroupHarness, take, until

if TYPE_CHECKING:
    import pytest

    from streambus_client import TopicPartition


def test_on_assigned_repeats_after_cancellation(caplog: pytest.LogCaptureFixture) -> None:
    scopes: list[anyio.CancelScope] = []
    consumers: list[Any] = []

    async def on_assigned(partitions: list[TopicPartition]) -> None:
        if scopes:
            scopes.pop().cancel()
        await anyio.sleep(0)
        await consumers[0].seek(*partitions[0], 7)

    async def scenario(consumer: Any) -> None:
        consumers.append(consumer)
        with anyio.CancelScope() as scope:
            scopes.append(scope)
            await take(consumer, 1)
        assert scope.cancelled_caught
        assert "has to allow for it" in caplog.text, "a timeout that is too short would starve it"
        assert (await take(consumer, 1))[0].offset == 7

    with GroupHarness() as stage:
        stage.run("asyncio", scenario, on_assigned=on_assigned)


def test_on_assigned_repeats_after_ctrl_c() -> None:
    interruptions = [KeyboardInterrupt()]

    def on_assigned(partitions: list[TopicPartition]) -> None:
        if interruptions:
            raise interruptions.pop()
        consumer.seek(*partitions[0], 7)

    with GroupHarness() as stage, stage.member(on_assigned=on_assigned) as consumer:
        with suppress(KeyboardInterrupt):
            consumer.poll(timeout=30)
        assert consumer.poll(timeout=30)[0].offset == 7


def test_repeated_on_assigned_omits_revoked_partition() -> None:
    scopes: list[anyio.CancelScope] = []
    told: list[list[TopicPartition]] = []

    async def on_assigned(partitions: list[TopicPartition]) -> None:
        if scopes:
            scopes.pop().cancel()
        await anyio.sleep(0)
        told.append(partitions)

    async def scenario(consumer: Any) -> None:
        with anyio.CancelScope() as scope:
            scopes.append(scope)
            await take(consumer, 1)
        stage.idle_member()
        await until(lambda: len(consumer._member.group.membership.claims) == 1)
        await take(consumer, 1)
        assert told == [consumer.assignment()]

    with GroupHarness(partitions=2) as stage:
        stage.run("asyncio", scenario, on_assigned=on_assigned)
