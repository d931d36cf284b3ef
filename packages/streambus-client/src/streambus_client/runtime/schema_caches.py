"""Tracks the caches of schema ids, which test fixtures clear when they empty a registry."""

from __future__ import annotations

from typing import Protocol
from weakref import WeakSet


class _SchemaCache(Protocol):
    def _forget_schemas(self) -> None: ...


schema_caches: WeakSet[_SchemaCache] = WeakSet()


def forget_schemas() -> None:
    """Make every client of this process look its schemas up again."""
    for cache in list(schema_caches):
        cache._forget_schemas()
