"""The counterpart of ``_aio._call_order``. A thread's calls never overlap, and need no queue."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from streambus_client._blocking._driver import Client

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")


class OrderingClient(Client):
    """Runs the steps that the async producer has to keep in order."""

    def _in_order(self, _topic: str, step: Callable[[], T], _keys: object = None) -> T:
        return step()
