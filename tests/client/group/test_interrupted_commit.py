"""A commit was interrupted or cancelled, and counted as in flight while its exception was kept.

Meanwhile the next commit, also the one of ``close``, waited until its deadline.
"""

from __future__ import annotations

import asyncio
import time
from itertools import count
from typing import Any

import pytest

from streambus_client._aio import _heartbeats as async_heartbeats
from streambus_client._blocking import _heartbeats as blocking_heartbeats
from tests.client.interrupting import Interruption, interrupted
from tests.client.stage import WAIT_S_MAX, GroupHarness, take


@pytest.fixture(autouse=True)
def _no_commits_in_the_background(monkeypatch: pytest.MonkeyPatch) -> None:
    for heartbeats in (async_heartbeats, blocking_heartbeats):
        monkeypatch.setattr(heartbeats, "COMMIT_S", 3600.0)


def test_a_commit_after_an_exception_from_a_signal_handler() -> None:
    kept: list[Interruption] = []  # as within an `except` block, or in a notebook

    def interrupt() -> None:
        kept[:] = [Interruption()]
        raise kept[-1]

    with GroupHarness(records=2000) as stage, stage.member(commit="manual") as consumer:
        for step in count(1):
            assert consumer.poll(1, timeout=30)
            place = interrupted(consumer.commit, step, interrupt)
            began = time.monotonic()
            consumer.commit(timeout=WAIT_S_MAX)
            assert time.monotonic() - began < WAIT_S_MAX, place
            if place is None:
                break
        assert step > 50


def test_a_commit_after_a_cancelled_one() -> None:
    kept: list[BaseException] = []

    async def commit(consumer: Any) -> None:
        try:
            await consumer.commit()
        except asyncio.CancelledError as error:
            kept.append(error)

    async def scenario(consumer: Any) -> None:
        await take(consumer, 1)
        committing = asyncio.create_task(commit(consumer))
        await asyncio.sleep(0)
        committing.cancel()
        await committing
        await consumer.commit(timeout=600)
        assert kept

    with GroupHarness() as stage:
        stage.run("asyncio", scenario)
