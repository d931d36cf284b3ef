"""Regression: a backward seek was ignored while the partition was being revoked.

The next poll marked the delivered records as done, and the next owner skipped them.
"""

from __future__ import annotations

from typing import Any

from tests.client.both import maybe_await
from tests.client.stage import GroupHarness, both, until


@both
def test_next_owner_starts_at_seek_offset(shell: str) -> None:
    with GroupHarness(partitions=2) as stage:

        async def scenario(consumer: Any) -> None:
            records: list[Any] = []
            while len(records) < 20:  # until one poll has the records of both partitions
                for where in consumer.assignment():
                    await maybe_await(consumer.seek(*where, 0))
                records = await maybe_await(consumer.poll())
            stage.idle_member()
            await until(lambda: len(consumer.health().partitions) == 1)
            for partition in (0, 1):
                await maybe_await(consumer.seek("t", partition, 5))
            await maybe_await(consumer.poll(timeout=0))

        stage.run(shell, scenario)
        assert stage.committed() == {0: 5, 1: 5}
