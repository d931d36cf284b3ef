"""Identifies the task that calls a client, and the calls that no task has awaited."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, NamedTuple, TypeVar, cast

import anyio

F = TypeVar("F")


class CallingTask(NamedTuple):
    """A task of any event loop, identified by its outermost coroutine."""

    coroutine: object

    def is_alive(self) -> bool:
        """Whether the task has not ended yet."""
        return getattr(self.coroutine, "cr_frame", None) is not None


def calling_task() -> CallingTask | None:
    """The current task; None if it only wraps a client's call, as with ``asyncio.shield``."""
    try:
        task = asyncio.current_task()  # several times as fast as anyio
    except RuntimeError:
        task = None
    coroutine = anyio.get_current_task().coro if task is None else task.get_coro()
    frame = getattr(coroutine, "cr_frame", None)
    if frame is None or frame.f_globals.get("__package__") == __package__:
        return None
    return CallingTask(coroutine)


class _CountedCall(partial[Any]):
    """A bound method that counts its calls; ``inspect`` still sees a coroutine function."""

    def __call__(self, /, *arguments: Any, **keywords: Any) -> Any:
        (owner,) = self.args
        coroutine = self.func(owner, *arguments, **keywords)
        owner._calls += 1
        return coroutine


class _CountedMethod:
    def __init__(self, method: Any) -> None:
        self._method = method

    def __get__(self, owner: object, kind: type | None = None) -> Any:
        return self._method if owner is None else _CountedCall(self._method, owner)


def counted(method: F) -> F:
    """Count the calls of an async method in its object's ``_calls``, awaited or not."""
    return cast("F", _CountedMethod(method))
