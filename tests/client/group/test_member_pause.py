"""Regression: a member confused a user's pause with its internal pause that awaits a seek.

A seek resumed a paused partition, and a paused partition's "latest" offset was not committed.
"""

from __future__ import annotations

from typing import Any

from tests.client.both import ready
from tests.client.stage import Stage, both, take


@both
def test_a_seek_resumes_nothing(shell: str) -> None:
    async def scenario(consumer: Any) -> None:
        await take(consumer, 10)
        await ready(consumer.pause())
        await ready(consumer.seek("t", 0, 5))
        assert await ready(consumer.poll(timeout=1.0)) == []
        await ready(consumer.resume())
        assert (await take(consumer, 1))[0].offset == 5

    with Stage() as stage:
        stage.play(shell, scenario)


@both
def test_the_latest_offset_of_a_paused_partition_is_committed(shell: str) -> None:
    members: list[Any] = []

    async def scenario(consumer: Any) -> None:
        members.append(consumer)
        while not await ready(consumer.positions()):
            await ready(consumer.poll(timeout=0.05))
        await ready(consumer.poll(timeout=0))

    with Stage() as stage:
        stage.play(shell, scenario, start="latest", on_assigned=lambda _: members[0].pause())
        assert stage.committed() == {0: 10}
