"""A ``KeyboardInterrupt`` came after a poll had taken records, and before the program had them.

A ``commit``, or the end of a transaction, then stored them as done.
"""

from __future__ import annotations

from contextlib import nullcontext
from itertools import count
from typing import TYPE_CHECKING

import pytest

from tests.client.interrupting import interrupted
from tests.client.stage import GroupHarness

if TYPE_CHECKING:
    from streambus_client import Record


@pytest.mark.parametrize("then", ["commit", "poll and commit", "end of the transaction"])
def test_only_delivered_records_are_committed(then: str) -> None:
    with GroupHarness(records=2000) as stage, stage.member() as consumer:
        seen: list[Record] = consumer.poll(1, timeout=30)
        consumer.commit()
        for step in count(1):
            in_transaction = then == "end of the transaction"
            with stage.producer.transaction(consumer) if in_transaction else nullcontext():
                seen.extend(consumer.poll(1, timeout=30))  # the next ones are fetched with it
                place = interrupted(lambda: seen.extend(consumer.poll(3, timeout=30)), step)
                if then == "poll and commit":
                    seen.extend(consumer.poll(1, timeout=30))
            if not in_transaction:
                consumer.commit()
            assert list(consumer.committed().values()) == [len(seen)], place
            if place is None:
                break
        assert step > 50
        assert [record.offset for record in seen] == list(range(len(seen)))
