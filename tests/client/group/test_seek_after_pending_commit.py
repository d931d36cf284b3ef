"""Regression: a backward seek followed a commit that was stored but not yet acknowledged.

The member did not know that it had moved before the stored offset, so it never rewound that offset.
"""

from __future__ import annotations

import asyncio
from typing import Any

from tests.client.stage import GroupHarness, take


def test_next_commit_rewinds_offset() -> None:
    with GroupHarness() as stage:

        async def scenario(consumer: Any) -> None:
            await take(consumer, 1)
            await consumer.commit()
            await take(consumer, 9)
            committing = asyncio.create_task(consumer.commit())
            await asyncio.sleep(0)
            await consumer.seek("t", 0, 5)
            await committing
            await consumer.commit()

        stage.run("asyncio", scenario, commit="manual")
        assert stage.committed() == {0: 5}
