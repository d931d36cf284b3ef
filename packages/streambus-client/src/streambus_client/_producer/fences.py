"""Keeps an abandoned record from landing behind a later record of its key. Pure.

A cancelled or timed-out request may still reach the broker. The broker refuses it once the same
producer id has written a newer epoch to the partition. But ``send`` and the background sender use
separate ids. So after an abandoned record, the next record of its key must use that record's id.

Not thread-safe: the I/O layers hold a lock around every call.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from streambus_client._producer.idempotence import Sequencer
    from streambus_client._types import TopicPartition


@dataclass(slots=True, eq=False)
class Fence:
    """A producer id whose next acknowledged batch in a partition fences its abandoned sends.

    Attributes:
        sequencer: the id's sequencer, with the epoch already bumped.
        keys: the keys of the abandoned records, each with its caller's thread.
        is_busy: whether a ``send`` uses the id now.
    """

    sequencer: Sequencer
    keys: dict[bytes | None, int | None]
    is_busy: bool = False


class Fences:
    """The abandoned records of one producer that may still be written.

    Attributes:
        of_sends: the fences of each partition; no list is empty.
        of_batches: the partitions in which the background sender's own id must write next.
    """

    def __init__(self) -> None:
        self.of_sends: dict[TopicPartition, list[Fence]] = {}
        self.of_batches: set[TopicPartition] = set()

    def add(self, where: TopicPartition, fence: Fence) -> None:
        """Record an abandoned send."""
        if not fence.sequencer.exhausted:
            self.of_sends[where] = [*self.of_sends.get(where, ()), fence]

    def remove(self, where: TopicPartition, fence: Fence) -> None:
        """Record that a fence's id has written, or is unusable. Idempotent."""
        if others := [each for each in self.of_sends.get(where, ()) if each is not fence]:
            self.of_sends[where] = others
        else:
            self.of_sends.pop(where, None)

    def for_send(
        self, where: TopicPartition, key: bytes | None, thread: int | None
    ) -> Fence | None:
        """The fence for a ``send``. That of its key may be busy; any other is idle.

        Sends of other keys use the idle fences, so that their number stays small.
        """
        return max(
            (
                each
                for each in self.of_sends.get(where, ())
                if not each.is_busy or (key is not None and key in each.keys)
            ),
            key=lambda each: ((key, thread) in each.keys.items(), key in each.keys),
            default=None,
        )

    def for_batch(
        self, where: TopicPartition, column: list[bytes | None] | None, count: int
    ) -> tuple[Fence | None, bool]:
        """The fence of one of a batch's keys, and whether it is also that of all others."""
        if fences := self.of_sends.get(where):
            keys = set(column[:count]) if column else {None}
            for fence in fences:
                if not fence.keys.keys().isdisjoint(keys):
                    return fence, fence.keys.keys() >= keys
        return None, True
