"""The partitions of a member under KIP-848 (server-side assignment), as its coordinator sees them.

Pure.

KIP-848 messages refer to partitions, while native groups refer to claims. A claim is a member's
ownership of one partition, and has its own epoch. The broker tracks the claims on behalf of a
KIP-848 member, so that Kafka and native clients can share a group. A new coordinator restores the
claims from its log.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.coordinators.group.sessions import REVOCATION_TIMEOUT_S
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from streambus_protocol import GroupHeartbeatResponse

Partition = tuple[str, int]
"""A topic name and a partition number."""


class Epochs(NamedTuple):
    """The partition ownership epochs that a heartbeat reports; see `GroupHeartbeatRequest`."""

    held: tuple[int, ...]
    returning: tuple[int, ...]
    returned: tuple[int, ...]


class MemberAssignment:
    """The subscription and the partition ownerships (claims) of one KIP-848 member.

    Attributes:
        topics: The subscribed topic names.
        pattern: The subscribed regular expression; empty for none.
        name: A static member's instance id, or None.
        rack: The member's rack, or None.
        rebalance_s: How long the member may take to release a revoked partition.
        is_partial: Whether this state was restored from the coordination log, which does not store
            the pattern, assignor and timeout.
        epoch: The member epoch of the last response; None if this coordinator has sent none.
        confirmed_epoch: The member epoch of the last accepted heartbeat.
        shared_topics: In a share group, the id, name and partition count of each assigned topic.
    """

    def __init__(self) -> None:
        self.topics: tuple[str, ...] = ()
        self.pattern = ""
        self.name: str | None = None
        self.rack: str | None = None
        self.rebalance_s = REVOCATION_TIMEOUT_S
        self.is_partial = False
        self.epoch: int | None = None
        self.confirmed_epoch = 0
        self.shared_topics: tuple[tuple[bytes, str, int], ...] = ()
        self._claims: dict[int, Partition] = {}
        self._revoking: set[int] = set()
        self._last_sent: dict[int, Partition] | None = None
        self._may_read: set[Partition] = set()  # reported by the member, or sent to it

    def restore(self, claims: Mapping[int, Partition]) -> None:
        """Restore the partition ownerships that a previous coordinator gave this member.

        The member may already have received that assignment.
        """
        self._claims, self._may_read = dict(claims), set(claims.values())
        self.is_partial = True

    def accepts(self, epoch: int) -> bool:
        """Whether the member may have this epoch; it may have missed the latest responses."""
        return self.confirmed_epoch <= epoch and (self.epoch is None or epoch <= self.epoch)

    @property
    def sent(self) -> set[Partition]:
        """The partitions that the member was last told to read."""
        return set((self._claims if self._last_sent is None else self._last_sent).values())

    def reset(self) -> None:
        """Clear the member's partition ownerships when it joins or rejoins the group."""
        self._claims.clear()
        self._revoking.clear()
        self._may_read.clear()
        self._last_sent = None

    def epochs(self, owned: Collection[Partition] | None) -> Epochs:
        """Map the partitions that the member owns to the epochs of its claims (ownerships).

        ``owned`` is None if the member's partitions have not changed.

        A revoked claim is released once the member stops reporting its partition. A revoked claim
        that was never sent to the member is released immediately.
        """
        if owned is not None:
            self._may_read = {*owned, *(self._last_sent or {}).values()}
        held = tuple(epoch for epoch in self._claims if epoch not in self._revoking)
        returned = tuple(
            epoch for epoch in self._revoking if self._claims.get(epoch) not in self._may_read
        )
        return Epochs(held, tuple(self._revoking), returned)

    def apply_response(
        self, response: GroupHeartbeatResponse, *, wants_all: bool
    ) -> frozenset[Partition] | None:
        """Apply the coordinator's response; return the partitions that the member may now read.

        Returns None if the assignment is unchanged, unless ``wants_all`` is set.
        """
        for claim in response.gained:
            self._claims[claim.epoch] = (claim.topic, claim.partition)
        self._revoking.update(response.asked_back)
        for epoch in response.taken:
            self._claims.pop(epoch, None)
            self._revoking.discard(epoch)
        # Compare ownership epochs too: a recreated topic has the same name, but a new id.
        current = {
            epoch: each for epoch, each in self._claims.items() if epoch not in self._revoking
        }
        if current == self._last_sent and not wants_all:
            return None
        self._last_sent = current
        self._may_read.update(current.values())
        return frozenset(current.values())
