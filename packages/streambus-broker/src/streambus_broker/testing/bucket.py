"""A simulated object store for backups, with latency, failures and lost responses."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence
    from random import Random


class SimulatedBucket:
    """An object store in memory whose requests can fail.

    A bucket outlives its cluster: pass it to another cluster to restore there.

    Args:
        random: The source of randomness.

    Attributes:
        objects: The stored objects, by name.
        failing: The probability that a request fails. Half of the failed writes still take effect.
        answers_s: The maximum response latency.
    """

    def __init__(self, random: Random) -> None:
        self.objects: dict[str, bytes] = {}
        self.failing = 0.0
        self.answers_s = 0.05
        self._random = random

    async def _serve(self, name: str) -> None:
        """Simulate the latency and the random failure of a request."""
        await asyncio.sleep(self.answers_s * self._random.random())
        if self._random.random() < self.failing:
            raise OSError(f"simulated bucket failure: {name}")

    async def create(self, name: str, data: bytes | memoryview) -> None:
        """Store a new object; see `streambus_broker.environment.ObjectStore`."""
        if self._random.random() < self.failing / 2:
            self.objects.setdefault(name, bytes(data))
            raise OSError(f"the bucket has stored {name}, but the response was lost")
        await self._serve(name)
        if name in self.objects:
            raise FileExistsError(name)
        self.objects[name] = bytes(data)

    async def read(self, name: str) -> bytes:
        """Read an object; see `streambus_broker.environment.ObjectStore`."""
        await self._serve(name)
        if name not in self.objects:
            raise FileNotFoundError(name)
        return self.objects[name]

    async def read_range(self, name: str, start: int, size_bytes: int) -> bytes | memoryview:
        """Read a part of an object; see `streambus_broker.environment.ObjectStore`."""
        return (await self.read(name))[start : start + size_bytes]

    async def names(self, folder: str, after: str = "", limit: int | None = None) -> list[str]:
        """List up to ``limit`` objects of a folder in order, starting after the name ``after``."""
        await self._serve(folder)
        return sorted(
            name for name in self.objects if name.startswith(f"{folder}/") and name > after
        )[:limit]

    async def delete(self, names: Sequence[str]) -> None:
        """Delete objects; see `streambus_broker.environment.ObjectStore`."""
        for name in names:
            await self._serve(name)
            self.objects.pop(name, None)
