"""The shared timeout of metadata proposals behaves as `asyncio.timeout` does."""

from __future__ import annotations

import asyncio

import pytest

from streambus_broker.quorum.shared_timeout import SharedTimeout

LIMIT_S = 0.05


async def wait_forever(timeout: SharedTimeout) -> float:
    """Return how long the timeout took."""
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    with pytest.raises(TimeoutError), timeout:
        await asyncio.Event().wait()
    task = asyncio.current_task()
    assert task is not None
    assert not task.cancelling()
    return loop.time() - began_s


def test_each_task_gets_the_whole_limit_and_one_that_has_left_is_not_cancelled() -> None:
    async def test() -> None:
        timeout = SharedTimeout(LIMIT_S)
        for _ in range(2):  # the timer starts again after a time without tasks
            with timeout:
                pass
            waiting = []
            for _ in range(3):
                await asyncio.sleep(LIMIT_S / 2)
                waiting.append(asyncio.create_task(wait_forever(timeout)))
            assert min(await asyncio.gather(*waiting)) >= LIMIT_S

    asyncio.run(asyncio.wait_for(test(), 60))


@pytest.mark.parametrize("is_late", [False, True])
def test_a_cancellation_from_outside_is_no_timeout(is_late: bool) -> None:
    async def wait(timeout: SharedTimeout) -> None:
        task = asyncio.current_task()
        assert task is not None
        with timeout:
            try:
                if not is_late:
                    task.cancel()
                await asyncio.Event().wait()
            finally:
                if is_late:
                    task.cancel()

    async def test() -> None:
        task = asyncio.create_task(wait(SharedTimeout(LIMIT_S)))
        await asyncio.wait([task], timeout=60)
        assert task.cancelled()

    asyncio.run(test())


def test_a_task_that_cleans_up_after_a_cancellation_gets_a_timeout() -> None:
    """A cancelled broker still proposes its leave; a second cancellation would skip its drain."""

    async def test() -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await asyncio.Event().wait()
        with pytest.raises(TimeoutError), SharedTimeout(LIMIT_S):
            await asyncio.Event().wait()
        assert task.uncancel() == 0

    asyncio.run(test())
