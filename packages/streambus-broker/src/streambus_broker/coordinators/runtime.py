"""The interface through which transactions use their coordinator's state and log."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from streambus_broker.coordinators.entries import Entry, Key
    from streambus_broker.coordinators.group.sessions import GroupSessions
    from streambus_broker.coordinators.shard import Shard
    from streambus_broker.partitions.replica import Replica


class CoordinatorRuntime(Protocol):
    """The part of `Coordinator` that `TransactionCoordinator` uses."""

    shard: Shard
    replica: Replica

    @property
    def is_leader(self) -> bool:
        """Whether this broker still leads the partition, in the same epoch."""

    def store(self, entries: Sequence[Entry]) -> None:
        """Append entries as one batch, and apply them to the state."""

    def discard_pending_offsets(
        self, name: str, entries: list[Entry], partition_ids: Sequence[int] | None
    ) -> list[Entry]:
        """Add entries that discard the pending transactional offsets that a write replaces."""

    def sessions(self, name: str) -> GroupSessions:
        """The sessions of a group's members."""

    def when_committed(self, call: Callable[[str | None], None]) -> None:
        """Call ``call`` with None once the current state is committed.

        If the commit fails, the argument is an error message.
        """

    def has_committed(self, key: Key) -> bool:
        """Whether the latest entry of a key is committed."""

    async def committed(self) -> None:
        """Wait until the current state is committed."""

    def handle_truncations(self) -> None:
        """Correct offsets and transactions, if partitions have lost records."""
