"""A name with several addresses: the next attempt begins with the next of them. Pure.

A resolver often gives the same order each time, and at the first address something may accept
connections and never answer.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Iterable

T = TypeVar("T", bound=tuple[Any, ...])


class Endpoints:
    """Remembers the resolved addresses that did not answer; they are tried last."""

    def __init__(self) -> None:
        self._silent: dict[Any, None] = {}

    def ordered(self, found: Iterable[T]) -> list[T]:
        """Order what ``getaddrinfo`` gave: silent ones last, the latest of them at the end."""
        silent = list(self._silent)
        return sorted(found, key=lambda each: silent.index(each[4]) + 1 if each[4] in silent else 0)

    def silent(self, sockaddr: Any) -> None:
        """A connection to this address was accepted, refused or not, and nobody answered."""
        self._silent.pop(sockaddr, None)
        self._silent[sockaddr] = None

    def answered(self, sockaddr: Any) -> None:
        """A broker answered there."""
        self._silent.pop(sockaddr, None)
