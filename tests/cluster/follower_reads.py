"""The invariants of reading from followers.

- No consumer receives an uncommitted record, meaning one above every replica's high watermark.
- A leader redirects consumers only to a follower known to have the requested offset.
- A serving follower is at most `STALE_S` behind the latest leader's high watermark. A follower
  without contact refuses reads.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from streambus_broker.requests.fetch import NO_REPLICA
from tests.cluster.hosts import checked_replicas
from tests.support.history import CheckFailedError

if TYPE_CHECKING:
    from streambus_broker.broker import Broker
    from streambus_broker.log.partition import PartitionLog
    from streambus_broker.partitions.replica import Replica
    from tests.cluster.hosts import Host, Hosts
    from tests.support.history import History

STALE_S = 2.0
"""A leader is silent for a second at most (`cluster.fetcher`), and tells its watermark twice in
one; the rest is the network's."""


class FollowerReads:
    """Checks the records that brokers serve to consumers.

    Args:
        hosts: The brokers.
        history: The clients' history, which asks here whether a record may be read.

    Attributes:
        problem: To whom a consumer was sent in vain; the next look raises it.
    """

    def __init__(self, hosts: Hosts, history: History) -> None:
        self._hosts = hosts
        self._history = history
        self._marks: dict[int, tuple[int, deque[tuple[float, int]]]] = {}
        self._served: dict[Broker, int] = {}
        self.problem: str | None = None
        history.committed = self.committed

    @property
    def served(self) -> int:
        """The number of non-empty fetch responses served by followers."""
        return sum(self._served.values())

    def attach(self, host: Host) -> None:
        """Look at whom a broker sends its consumers to from now on."""
        assert host.broker is not None
        node, api = host.broker.node, host.broker.handlers.fetch
        closer = api.preferred_read_replica

        def watched(log: PartitionLog, offset: int, rack: str) -> int:
            chosen = closer(log, offset, rack)
            if chosen != NO_REPLICA:
                leading = node.replicas[log.partition_id].leading
                known = None if leading is None else leading.followers.get(chosen)
                if known is None or known.fetch_offset < offset:
                    self.problem = (
                        f"broker {host.node_id} sends a consumer of {log} at {offset} to broker"
                        f" {chosen}, which holds less"
                    )
            return chosen

        api.preferred_read_replica = watched  # type: ignore[method-assign]  # of this one broker

    def committed(self, partition: int) -> int:
        """Up to where a partition is committed, as some living broker knows now."""
        known = [self._history.watermarks[partition]]
        for host in self._hosts.all:
            if host.node is not None:
                known += [
                    replica.stored.log.high_watermark
                    for replica in checked_replicas(host.node)
                    if replica.partition == partition
                ]
        return max(known)

    def check(self, host: Host, replica: Replica) -> None:
        """Look at one replica.

        Raises:
            CheckFailedError: A follower would serve stale data.
        """
        if self.problem is not None:
            raise CheckFailedError(self.problem)
        assert host.broker is not None
        self._served[host.broker] = host.broker.handlers.fetch.follower_reads
        now_s, known = self._hosts.simulation.loop.time(), replica.stored.log.high_watermark
        if replica.leading is not None:
            self._note_leader(replica, known, now_s)
            return
        epoch, marks = self._marks.get(replica.partition, (-1, deque()))
        if epoch < replica.stored.log.leader_epoch:
            return  # its leader has not been looked at yet
        since_s = now_s - STALE_S
        while len(marks) > 1 and marks[1][0] <= since_s:
            marks.popleft()
        told_s, watermark = marks[0]
        if (
            known < watermark
            and told_s <= since_s
            and host.broker.node.can_serve_follower_reads(replica)
        ):
            raise CheckFailedError(
                f"broker {host.node_id} serves partition {replica.partition} up to {known};"
                f" {watermark} were committed {STALE_S:g} s ago"
            )

    def _note_leader(self, replica: Replica, watermark: int, now_s: float) -> None:
        """Note since when so much is known to be committed; a new leader may know less again."""
        epoch = replica.stored.log.leader_epoch
        latest, marks = self._marks.get(replica.partition, (-1, deque()))
        if epoch > latest:
            self._marks[replica.partition] = (epoch, deque([(now_s, watermark)]))
        elif epoch == latest and watermark > marks[-1][1]:
            marks.append((now_s, watermark))
