"""The records that a producer had yet to deliver when one of its transactions began. Pure.

Transactions have their own sender. So a transaction's record waits for those of its key.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_client._producer.batch import PendingBatch
    from streambus_client._producer.outcome import Outcome


class EarlierRecords:
    """Finds incomplete batches by key. The caller holds the producer's lock."""

    def __init__(self, batches: list[PendingBatch]) -> None:
        self._batches = batches
        self._last: dict[str, dict[bytes | int | None, Outcome]] = {}

    def incomplete(
        self, topic: str, keys: Iterable[bytes | None], partition: int | None
    ) -> list[Outcome]:
        """The outcomes that must precede records with these keys, or for a chosen partition."""
        if (last := self._last.get(topic)) is None:
            last = self._last[topic] = {}
            for batch in self._batches:
                if batch.topic == topic:
                    last.update(dict.fromkeys(batch.keys or (), batch.outcome))
                    last[batch.partition] = batch.outcome
            last.pop(None, None)
        found = map(last.get, keys) if partition is None else [last.get(partition)]
        return [each for each in found if each is not None and not each.done]
