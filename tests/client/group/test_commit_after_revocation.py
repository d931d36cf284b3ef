"""Regression: with ``commit="manual"``, a partition was revoked with unfinished records.

The next ``commit`` reported success, although those records were not committed.
"""

from __future__ import annotations

from typing import Any

import pytest

from streambus_client.errors import PartitionLostError
from tests.client.both import maybe_await
from tests.client.stage import GroupHarness, both, take


@both
def test_commit_raises_partition_lost_once(shell: str) -> None:
    with GroupHarness(partitions=2) as stage:

        async def scenario(consumer: Any) -> None:
            await take(consumer, 20)
            stage.idle_member()
            while len(consumer.assignment()) > 1:
                await maybe_await(consumer.poll(timeout=0.05))
            with pytest.raises(PartitionLostError):
                await maybe_await(consumer.commit())
            await maybe_await(consumer.commit())

        stage.run(shell, scenario, commit="manual")
        assert sorted(stage.committed().values()) == [0, 10]
