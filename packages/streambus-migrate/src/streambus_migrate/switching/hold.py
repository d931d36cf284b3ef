"""The agreement by which dual-write proxies hold requests during a cutover.

All messages are entries of the checkpoint topic:

1. A proxy registers before it serves producers.
2. The cutover writes a hold that names its topics, and renews it until they are writable.
3. Each proxy stops forwarding these topics, waits for its requests in flight, and then stores the
   hold's offset as its acknowledgement.
4. Once the hold is deleted, each proxy reads the topics' primaries again, and resumes.

Either side may be killed. Proxies delete a hold that is not renewed, and the cutover unregisters a
proxy that does not acknowledge. Each process measures these times with its own clock.
"""

from __future__ import annotations

import asyncio
import time
import uuid
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING

from streambus_client.errors import ClientError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from streambus_migrate.checkpoints import Checkpoints
    from streambus_migrate.plan import Plan

_RENEW_S, _EXPIRY_S = 2.0, 15.0
_ACKNOWLEDGE_S, _POLL_S = 10.0, 0.05


class Hold:
    """The cutover's side. Coroutines raise ClientError if the target does not respond."""

    def __init__(self, checkpoints: Checkpoints, plan: Plan, warn: Callable[[str], None]) -> None:
        self._checkpoints = checkpoints
        self._holds, self._proxies = _set_names(plan)
        self._warn = warn
        self._topics: list[str] = []
        self._keys: list[str] = []

    @property
    def has_proxies(self) -> bool:
        """Whether any proxy was registered when the checkpoints were last read."""
        return bool(self._checkpoints.members(self._proxies))

    @asynccontextmanager
    async def holding(self, topics: list[str]) -> AsyncIterator[None]:
        """Make the proxies hold requests for these topics during a block."""
        self._topics = topics
        renewing = asyncio.create_task(self._keep_renewing())
        try:
            await self.confirm()
            yield
        finally:
            renewing.cancel()
            await asyncio.wait([renewing])
            with suppress(ClientError):  # the hold expires
                await self._checkpoints.put(dict.fromkeys(self._keys))

    async def confirm(self) -> None:
        """Renew the hold, and wait until every proxy has acknowledged it."""
        if not self._topics:
            return
        offset = await self._renew()
        deadline_s = time.monotonic() + _ACKNOWLEDGE_S
        while True:
            is_late = time.monotonic() > deadline_s
            await self._checkpoints.refresh()
            proxies = self._checkpoints.members(self._proxies).items()
            silent = [f"{self._proxies}#{name}" for name, each in proxies if each.value < offset]
            if not silent or is_late:
                break
            await asyncio.sleep(_POLL_S)
        if silent:
            self._warn(f"{len(silent)} dual-write proxies do not respond, and count as stopped")
            await self._checkpoints.put(dict.fromkeys(silent))

    async def _keep_renewing(self) -> None:
        while self._topics:
            await asyncio.sleep(_RENEW_S)
            with suppress(ClientError):  # `confirm` fails in its place
                await self._renew()

    async def _renew(self) -> int:
        """Write the hold under a new key, so that a proxy never deletes a renewed one."""
        self._keys.append(f"{self._holds}#{uuid.uuid4().hex}")
        return await self._checkpoints.put({self._keys[-1]: self._topics})


class Registration:
    """A proxy's side. Coroutines raise ClientError if the target does not respond."""

    def __init__(self, checkpoints: Checkpoints, plan: Plan) -> None:
        self._checkpoints = checkpoints
        self._holds, proxies = _set_names(plan)
        self._key = f"{proxies}#{uuid.uuid4().hex}"
        self._seen_s: dict[str, float] = {}
        self._offset = -1

    async def read_holds(self, now_s: float) -> set[str]:
        """Register if necessary, delete the expired holds, and return the topics to hold."""
        checkpoints = self._checkpoints
        await checkpoints.refresh()
        changes: dict[str, int | None] = {
            f"{self._holds}#{name}": None
            for name, seen_s in self._seen_s.items()
            if now_s - seen_s > _EXPIRY_S
        }
        if checkpoints.get(self._key) is None:
            changes[self._key] = -1
        if changes:
            await checkpoints.put(changes)
            await checkpoints.refresh()
        holds = checkpoints.members(self._holds)
        self._seen_s = {name: self._seen_s.get(name, now_s) for name in holds}
        self._offset = max((each.offset for each in holds.values()), default=-1)
        return {topic for each in holds.values() for topic in each.value}

    async def acknowledge(self) -> None:
        """Report that no request is in flight for the topics of the last `read_holds`."""
        if self._offset not in (-1, self._checkpoints.get(self._key)):
            await self._checkpoints.put({self._key: self._offset})

    async def close(self) -> None:
        """Unregister, if the target is reachable."""
        with suppress(ClientError, TimeoutError):
            async with asyncio.timeout(_ACKNOWLEDGE_S):
                await self._checkpoints.refresh()
                await self._checkpoints.put({self._key: None})


def _set_names(plan: Plan) -> tuple[str, str]:
    return f"holds/{plan.source_cluster}", f"proxies/{plan.source_cluster}"
