"""Regression: with ``commit="manual"``, a seek committed earlier records not marked as done."""

from __future__ import annotations

from typing import Any

import pytest

from tests.client.both import maybe_await
from tests.client.stage import GroupHarness, both, take


@both
@pytest.mark.parametrize(("to", "again"), [(5, [1, 3, 4, 5, 6, 7, 8, 9]), (9, [1, 3, 4, 5, 7, 9])])
def test_unfinished_records_are_redelivered(shell: str, to: int, again: list[int]) -> None:
    async def first(consumer: Any) -> None:
        records = await take(consumer, 8)
        for offset in (0, 2, 6):
            consumer.done(records[offset])
        await maybe_await(consumer.seek("t", 0, to))
        assert [record.offset for record in await take(consumer, 10 - to)] == [*range(to, 10)]

    async def second(consumer: Any) -> None:
        assert [record.offset for record in await maybe_await(consumer.poll(timeout=20))] == again

    with GroupHarness() as stage:
        stage.run(shell, first, commit="manual")
        stage.run(shell, second)
