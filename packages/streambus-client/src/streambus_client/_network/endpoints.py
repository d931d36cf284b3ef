"""Rotates connection attempts through the addresses of a host name. Pure.

A resolver often gives the same order each time, and the first address may accept
connections and never respond.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Iterable

T = TypeVar("T", bound=tuple[Any, ...])


class Endpoints:
    """Remembers the resolved addresses that did not respond; they are tried last."""

    def __init__(self) -> None:
        self._unresponsive: dict[Any, None] = {}

    def ordered(self, found: Iterable[T]) -> list[T]:
        """Sort ``getaddrinfo`` results: unresponsive addresses last, by time of failure."""
        silent = list(self._unresponsive)
        return sorted(found, key=lambda each: silent.index(each[4]) + 1 if each[4] in silent else 0)

    def mark_unresponsive(self, sockaddr: Any) -> None:
        """Record that this address failed to connect, or connected but did not respond."""
        self._unresponsive.pop(sockaddr, None)
        self._unresponsive[sockaddr] = None

    def mark_responsive(self, sockaddr: Any) -> None:
        """Record that a broker responded at this address."""
        self._unresponsive.pop(sockaddr, None)
