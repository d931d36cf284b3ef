"""Regression: partitions revoked while ``on_revoked`` ran were never passed to that callback."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tests.client.both import maybe_await
from tests.client.stage import WAIT_S_MAX, GroupHarness, both, take, until
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from streambus_client import TopicPartition


@both
def test_a_member_joins_during_the_callback(shell: str) -> None:
    revoked: list[TopicPartition] = []
    members: list[Any] = []
    with GroupHarness(partitions=6, records=1) as stage:

        def is_asked_again() -> bool:
            return len(members[0].health().partitions) <= 2

        def on_revoked(partitions: list[TopicPartition]) -> object:
            if not revoked:
                stage.idle_member()
            revoked.extend(partitions)
            if shell == "blocking":
                return wait_until(is_asked_again, timeout_s=WAIT_S_MAX)
            return until(is_asked_again)

        async def scenario(consumer: Any) -> None:
            members.append(consumer)
            await take(consumer, 6)
            stage.idle_member()
            while len(consumer.assignment()) > 2:
                await maybe_await(consumer.poll(timeout=0.05))
            assert sorted(each.partition for each in revoked + consumer.assignment()) == [*range(6)]

        stage.run(shell, scenario, on_revoked=on_revoked)
