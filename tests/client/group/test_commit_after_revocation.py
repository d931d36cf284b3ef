"""Regression: with ``commit="manual"``, a partition was revoked with unfinished records.

The next ``commit`` reported success, although those records were not committed.
"""

from __future__ import annotations

from typing import Any

import pytest

from streambus_client.errors import PartitionLostError
from tests.client.both import ready
from tests.client.stage import Stage, both, take


@both
def test_commit_raises_partition_lost_once(shell: str) -> None:
    with Stage(partitions=2) as stage:

        async def scenario(consumer: Any) -> None:
            await take(consumer, 20)
            stage.rival()
            while len(consumer.assignment()) > 1:
                await ready(consumer.poll(timeout=0.05))
            with pytest.raises(PartitionLostError):
                await ready(consumer.commit())
            await ready(consumer.commit())

        stage.play(shell, scenario, commit="manual")
        assert sorted(stage.committed().values()) == [0, 10]
