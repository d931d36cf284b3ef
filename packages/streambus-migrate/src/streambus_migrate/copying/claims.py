"""Let one process at a time copy a topic from Kafka, and another one take over when it stops.

The checkpoint topic names each topic's copier. A command claims its topics when it starts, and a
proxy only those without a copier. The other processes stand by: they fetch no records, but watch
the offsets, and claim the topics of a copier that has a backlog and makes no progress.

Claims only save traffic. The target accepts each offset once, so two copiers are harmless.
"""

from __future__ import annotations

import asyncio
import time
import uuid
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, NamedTuple

from streambus_client.errors import ClientError, NotAllowedError
from streambus_migrate.errors import SourceError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable, Mapping

    from streambus_migrate.checkpoints import Checkpoints
    from streambus_migrate.copying.copier import Copier

_POLL_S, _TAKEOVER_S, _RELEASE_S = 0.5, 3.0, 2.0


class Progress(NamedTuple):
    """One observation of a topic that another process copies.

    Attributes:
        owner: The id of that process.
        written: The sum of the copy's end offsets.
        is_behind: Whether Kafka has further records.
    """

    owner: str
    written: int
    is_behind: bool


def find_stalled(before: Mapping[str, Progress], after: Mapping[str, Progress]) -> set[str]:
    """Return the topics of each copier that had a backlog, and has advanced no topic. Pure."""
    waiting = {each.owner for each in before.values() if each.is_behind}
    for name, each in after.items():
        earlier = before.get(name)
        if earlier is None or (earlier.owner, earlier.written) != (each.owner, each.written):
            waiting.discard(each.owner)
    return {name for name, each in after.items() if each.owner in waiting}


class Claims:
    """Keeps a copier's ``standby`` in line with the stored claims.

    Args:
        checkpoints: Where the claims are stored.
        copier: This process's copier, before it runs.
        tell: Called when a topic changes its copier.
    """

    def __init__(
        self, checkpoints: Checkpoints, copier: Copier, tell: Callable[[str], None]
    ) -> None:
        self._checkpoints = checkpoints
        self._copier = copier
        self._notify = tell
        self._id = uuid.uuid4().hex
        self._observed: dict[str, Progress] = {}
        self._observed_s = 0.0

    @asynccontextmanager
    async def held(self, *, preempt: bool, may_stand_by: bool = True) -> AsyncIterator[None]:
        """Take part during a block. A process that cannot store claims copies all its topics.

        Args:
            preempt: Also claim the topics that have a copier.
            may_stand_by: Leave a topic to a process that claims it later.
        """
        tasks = []
        with suppress(ClientError):  # the copier reports an outage or a refused login
            await self._checkpoints.refresh()
            names = self._copier.topic_names
            await self._claim(name for name in names if preempt or self._owner(name) is None)
            self._stand_by()
            if may_stand_by:
                tasks.append(asyncio.create_task(self._watch()))
            else:
                self._copier.standby = set()
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            with suppress(ClientError, TimeoutError):  # then the next copier waits for a stall
                async with asyncio.timeout(_RELEASE_S):
                    await self._release(self._copier.topic_names)

    def _owner(self, name: str) -> str | None:
        owner: str | None = self._checkpoints.get(_key(name))
        return owner

    async def _claim(self, names: Iterable[str]) -> None:
        if claims := {_key(name): self._id for name in names}:
            await self._checkpoints.refresh(await self._checkpoints.put(claims) + 1)

    async def _release(self, names: Iterable[str]) -> None:
        await self._checkpoints.put(
            {_key(name): None for name in names if self._owner(name) == self._id}
        )

    def _stand_by(self) -> None:
        copier = self._copier
        others = {name for name in copier.topic_names if self._owner(name) not in (None, self._id)}
        if count := len(others - copier.standby):
            self._notify(f"another process copies {count} topics; this one stands by")
        if count := len(copier.standby - others):
            self._notify(f"this process now copies {count} more topics")
        copier.standby = others

    async def _watch(self) -> None:
        try:
            while True:
                await asyncio.sleep(_POLL_S)
                try:
                    await self._poll()
                except NotAllowedError:
                    return
                except SourceError, ClientError:  # no process can copy during an outage
                    continue
        finally:
            self._copier.standby = set()  # nothing would end a standby any more

    async def _poll(self) -> None:
        copier = self._copier
        await self._checkpoints.refresh()
        active = {copy.where.topic for copy in copier.active}
        free = {name for name in active if self._owner(name) is None}
        if time.monotonic() - self._observed_s >= _TAKEOVER_S:
            free |= await self._find_stalled()
        await self._claim(free)
        self._stand_by()
        await self._release(copier.stopped)

    async def _find_stalled(self) -> set[str]:
        await self._copier.observe_standby()
        await self._checkpoints.refresh()
        before = self._observed
        self._observed = {}
        self._observed_s = time.monotonic()
        for copy in self._copier.active:
            name = copy.where.topic
            if (owner := self._owner(name)) and name in self._copier.standby:
                known = self._observed.get(name, Progress(owner, 0, is_behind=False))
                is_behind = known.is_behind or copy.lag > 0
                self._observed[name] = Progress(owner, known.written + copy.written, is_behind)
        return find_stalled(before, self._observed)


def _key(topic: str) -> str:
    return f"copier/{topic}"
