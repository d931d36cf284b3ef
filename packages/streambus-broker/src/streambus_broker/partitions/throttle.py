"""The replication throttles for out-of-sync replicas: token buckets. Pure.

Only replicas outside the in-sync set are throttled. Acknowledgements wait for in-sync replicas, so
throttling those would slow the producers. Neither does the limit apply to a partition below its
minimum of in-sync replicas, which refuses writes until the copy is done.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.config.topics import lists_replica

if TYPE_CHECKING:
    from streambus_broker.config.topics import TopicSettings
    from streambus_broker.controller.state import ClusterState

UNLIMITED = -1


class Throttle:
    """A token bucket that limits bytes per second, and allows a burst of one second's worth.

    Attributes:
        bytes_per_s: The limit; UNLIMITED for none.
    """

    __slots__ = ("_tokens", "_updated_s", "bytes_per_s")

    def __init__(self, bytes_per_s: int = UNLIMITED) -> None:
        self.bytes_per_s = bytes_per_s
        self._tokens = float(max(0, bytes_per_s))
        self._updated_s: float | None = None

    def set_limit(self, bytes_per_s: int) -> None:
        """Change the limit."""
        self.bytes_per_s = bytes_per_s
        self._tokens = min(self._tokens, float(max(0, bytes_per_s)))

    def available_bytes(self, now_s: float) -> int | None:
        """How many bytes may be sent now; None if there is no limit."""
        if self.bytes_per_s == UNLIMITED:
            return None
        if self._updated_s is not None:
            self._tokens += (now_s - self._updated_s) * self.bytes_per_s
            self._tokens = min(self._tokens, float(self.bytes_per_s))
        self._updated_s = now_s
        return max(0, int(self._tokens))

    def consume(self, size_bytes: int) -> None:
        """Consume tokens. One batch may overdraw the bucket, which delays later batches."""
        if self.bytes_per_s != UNLIMITED:
            self._tokens -= size_bytes


class ReplicaThrottles:
    """A broker's throttles for the replicas that topics list (KIP-73, replication quotas).

    A follower limits its total from all leaders, by delaying its fetches. Each leader also keeps to
    the follower's rate, since one full response could exceed it by minutes' worth.

    Args:
        state: The metadata, with the brokers' rates.
        node_id: This broker.
    """

    def __init__(self, state: ClusterState, node_id: int) -> None:
        self._state = state
        self._node_id = node_id
        self._leader = Throttle()
        self._followers: dict[int, Throttle] = {}

    def apply_settings(self) -> None:
        """Adopt the rates in the metadata."""
        of_broker = self._state.scoped_settings.of_broker
        self._leader.set_limit(of_broker(self._node_id).leader_throttle_bytes_per_s)
        for broker_id, throttle in self._followers.items():
            throttle.set_limit(of_broker(broker_id).follower_throttle_bytes_per_s)

    def for_sending(self, settings: TopicSettings, partition: int, follower: int) -> list[Throttle]:
        """The throttles on a partition that this broker sends to an out-of-sync follower."""
        found = []
        if lists_replica(settings.leader_throttled_replicas, partition, self._node_id):
            found.append(self._leader)
        if throttle := self.of_follower(settings, partition, follower):
            found.append(throttle)
        return found

    def of_follower(
        self, settings: TopicSettings, partition: int, follower: int
    ) -> Throttle | None:
        """A follower's throttle; None if the topic does not list its replica."""
        if not lists_replica(settings.follower_throttled_replicas, partition, follower):
            return None
        if follower not in self._followers:
            rates = self._state.scoped_settings.of_broker(follower)
            self._followers[follower] = Throttle(rates.follower_throttle_bytes_per_s)
        return self._followers[follower]
