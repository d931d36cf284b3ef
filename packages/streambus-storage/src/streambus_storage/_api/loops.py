"""The event loops on which `AsyncLSMTree` works: asyncio, and trio where that is running."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import TypeVar

    T = TypeVar("T")


def _trio() -> Any:
    """Return the trio module, if it runs the present task."""
    trio = sys.modules.get("trio")  # a program that runs trio has imported it
    return trio if trio is not None and trio.lowlevel.in_trio_run() else None


def _asyncio() -> Any:
    """Return the asyncio module. To import it takes as long as to import this package."""
    return sys.modules["asyncio"]  # a program that runs it has imported it


async def in_thread(function: Callable[[], T]) -> T:
    """Call a function in a worker thread, and wait for it.

    If the wait is cancelled, the function continues, and its result is lost.
    """
    if trio := _trio():
        result: T = await trio.to_thread.run_sync(function, abandon_on_cancel=True)
        return result
    other: T = await _asyncio().to_thread(function)
    return other


async def in_thread_shielded(function: Callable[[], None]) -> None:
    """Call a function in a worker thread even if the task is cancelled: for cleaning up."""
    if trio := _trio():
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(function)
    else:
        await _asyncio().shield(_asyncio().get_running_loop().run_in_executor(None, function))


async def sleep(seconds: float) -> None:
    """Let other tasks run for a while."""
    if trio := _trio():
        await trio.sleep(seconds)
    else:
        await _asyncio().sleep(seconds)


class Bell:
    """Wakes one task from any thread. Make it in the task that will wait."""

    def __init__(self) -> None:
        trio = _trio()
        self._event = trio.Event() if trio else _asyncio().Event()
        self._soon = (
            trio.lowlevel.current_trio_token().run_sync_soon
            if trio
            else _asyncio().get_running_loop().call_soon_threadsafe
        )

    def ring(self) -> None:
        """End the wait. Does nothing if the loop has ended."""
        try:
            self._soon(self._event.set)
        except RuntimeError:  # asyncio: the loop is closed; trio's RunFinishedError is one, too
            return

    async def wait(self) -> None:
        """Return when it was rung."""
        await self._event.wait()
