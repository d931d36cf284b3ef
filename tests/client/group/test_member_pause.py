"""Regression: a member confused a user's pause with its internal pause that awaits a seek.

A seek resumed a paused partition, and a paused partition's "latest" offset was not committed.
"""

from __future__ import annotations

from typing import Any

from tests.client.both import maybe_await
from tests.client.stage import GroupHarness, both, take


@both
def test_a_seek_resumes_nothing(shell: str) -> None:
    async def scenario(consumer: Any) -> None:
        await take(consumer, 10)
        await maybe_await(consumer.pause())
        await maybe_await(consumer.seek("t", 0, 5))
        assert await maybe_await(consumer.poll(timeout=1.0)) == []
        await maybe_await(consumer.resume())
        assert (await take(consumer, 1))[0].offset == 5

    with GroupHarness() as stage:
        stage.run(shell, scenario)


@both
def test_the_latest_offset_of_a_paused_partition_is_committed(shell: str) -> None:
    members: list[Any] = []

    async def scenario(consumer: Any) -> None:
        members.append(consumer)
        while not await maybe_await(consumer.positions()):
            await maybe_await(consumer.poll(timeout=0.05))
        await maybe_await(consumer.poll(timeout=0))

    with GroupHarness() as stage:
        stage.run(shell, scenario, start="latest", on_assigned=lambda _: members[0].pause())
        assert stage.committed() == {0: 10}
