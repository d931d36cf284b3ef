"""Check the proxies of 0.10.0, which follow only the topics of the plan that they started with.

They do not report those topics, so two other facts stand in. Such a proxy starts only if all its
topics have copies, so it does not follow a copy that is younger than its registration. And after a
cutover, it claims the reverse copy of each topic that it follows.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING

from streambus_migrate.errors import StoppedError
from streambus_migrate.switching.hold import readiness_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from streambus_migrate.checkpoints import Checkpoints
    from streambus_migrate.switching.hold import Hold

_CLAIM_S, _POLL_S = 10.0, 0.1
_REMEDY = "restart it with this plan, or upgrade it"


class OldProxies:
    """The proxies' last acknowledgments of a hold on the topics of one cutover."""

    def __init__(self, checkpoints: Checkpoints, hold: Hold, topics: Iterable[str]) -> None:
        self._checkpoints = checkpoints
        self._hold = hold
        self._proxies = hold.proxies
        self._claim_counts = {name: checkpoints.claim_count(name) for name in topics}
        self._writers: dict[str, set[str]] = {name: set() for name in self._claim_counts}
        for proxy, partitions in hold.forwarded().items():
            if readiness_of(self._proxies[proxy]) is None:
                for name, _ in partitions:
                    self._writers[name].add(proxy)

    def find_stale(self, warn: Callable[[str], None]) -> list[StoppedError]:
        """Refuse the topics that such a proxy writes, and is known not to follow."""
        if not all(map(readiness_of, self._proxies.values())):
            warn("a dual-write proxy of 0.10.0 runs: it follows only its own plan, and unchecked")
        stale = []
        for name, writers in self._writers.items():
            created = self._checkpoints.entry(f"settings/{name}")
            registered = [self._proxies[proxy].first_offset for proxy in writers]
            if created and registered and min(registered) < created.first_offset:
                reason = f"a dual-write proxy of 0.10.0 writes it, and predates its copy: {_REMEDY}"
                stale.append(StoppedError(name, reason))
        return stale

    async def describe_not_following(self) -> list[str]:
        """After the cutover, wait for the proxies' claims, and describe the topics that lack one.

        Raises:
            ClientError: The target does not respond.
        """
        deadline_s = time.monotonic() + _CLAIM_S
        while (names := list(filter(self._lacks_claim, self._writers))) and (
            time.monotonic() < deadline_s
        ):
            await asyncio.sleep(_POLL_S)
            await self._checkpoints.refresh()
        return [
            f"{name}: a dual-write proxy of 0.10.0 has not followed the cutover, and still writes"
            f" to Kafka: {_REMEDY}, then run `streambus migrate copy PLAN --stranded`"
            for name in names
        ]

    def _lacks_claim(self, name: str) -> bool:
        running = self._hold.proxies.keys() & self._proxies.keys()
        if not (expected := len(self._writers[name] & running)):
            return False
        reports = filter(None, (readiness_of(self._proxies[proxy]) for proxy in running))
        expected += sum(name in each.replicated for each in reports)
        return self._checkpoints.claim_count(name) - self._claim_counts[name] < expected
