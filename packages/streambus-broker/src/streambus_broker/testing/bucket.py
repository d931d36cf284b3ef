"""A simulated object store for backups: it takes its time, fails, and forgets to answer."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence
    from random import Random


class SimulatedBucket:
    """An object store in memory whose requests can fail.

    It outlives clusters: give it to the next one, to restore there.

    Args:
        random: The source of randomness.

    Attributes:
        objects: The stored objects, by name.
        failing: How many of its requests fail, 0 to 1. Half of the failed writes take effect
            anyway.
        answers_s: How long an answer takes, at most.
    """

    def __init__(self, random: Random) -> None:
        self.objects: dict[str, bytes] = {}
        self.failing = 0.0
        self.answers_s = 0.05
        self._random = random

    async def _serve(self, name: str) -> None:
        """Let time pass, and fail where that is due."""
        await asyncio.sleep(self.answers_s * self._random.random())
        if self._random.random() < self.failing:
            raise OSError(f"simulated bucket failure: {name}")

    async def create(self, name: str, data: bytes | memoryview) -> None:
        """See `streambus_broker.environment.ObjectStore`."""
        if self._random.random() < self.failing / 2:
            self.objects.setdefault(name, bytes(data))
            raise OSError(f"the bucket has stored {name}, but the response was lost")
        await self._serve(name)
        if name in self.objects:
            raise FileExistsError(name)
        self.objects[name] = bytes(data)

    async def read(self, name: str) -> bytes:
        """See `streambus_broker.environment.ObjectStore`."""
        await self._serve(name)
        if name not in self.objects:
            raise FileNotFoundError(name)
        return self.objects[name]

    async def names(self, folder: str, after: str = "") -> list[str]:
        """See `streambus_broker.environment.ObjectStore`."""
        await self._serve(folder)
        return sorted(
            name for name in self.objects if name.startswith(f"{folder}/") and name > after
        )

    async def delete(self, names: Sequence[str]) -> None:
        """See `streambus_broker.environment.ObjectStore`."""
        for name in names:
            await self._serve(name)
            self.objects.pop(name, None)
