"""Regression: partitions revoked while ``on_revoked`` ran were never passed to that callback."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tests.client.both import ready
from tests.client.stage import WAIT_S_MAX, Stage, both, take, until
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from streambus_client import TopicPartition


@both
def test_a_member_joins_during_the_callback(shell: str) -> None:
    revoked: list[TopicPartition] = []
    members: list[Any] = []
    with Stage(partitions=6, records=1) as stage:

        def is_asked_again() -> bool:
            return len(members[0].health().partitions) <= 2

        def on_revoked(partitions: list[TopicPartition]) -> object:
            if not revoked:
                stage.rival()
            revoked.extend(partitions)
            if shell == "blocking":
                return wait_until(is_asked_again, timeout_s=WAIT_S_MAX)
            return until(is_asked_again)

        async def scenario(consumer: Any) -> None:
            members.append(consumer)
            await take(consumer, 6)
            stage.rival()
            while len(consumer.assignment()) > 2:
                await ready(consumer.poll(timeout=0.05))
            assert sorted(each.partition for each in revoked + consumer.assignment()) == [*range(6)]

        stage.play(shell, scenario, on_revoked=on_revoked)
