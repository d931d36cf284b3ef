"""A ``KeyboardInterrupt`` came after a poll had taken records, and before the program had them.

A ``commit``, or the end of a transaction, then stored them as done.
"""

from __future__ import annotations

from contextlib import nullcontext
from itertools import count
from typing import TYPE_CHECKING

import pytest

from streambus_client import Topic
from streambus_client.errors import DecodeError
from tests.client.interrupting import interrupted
from tests.client.stage import GroupHarness
from tests.support.slices import full_only

if TYPE_CHECKING:
    from streambus_client import Record


@pytest.mark.parametrize("then", ["commit", "poll and commit", "end of the transaction"])
@pytest.mark.parametrize(
    "topic", ["t", pytest.param(Topic("t", value=str), marks=full_only)], ids=["bytes", "typed"]
)
def test_only_delivered_records_are_committed(then: str, topic: object) -> None:
    with GroupHarness(records=4000) as stage, stage.member() as consumer:
        consumer.subscribe(topic)
        seen: list[Record] = consumer.poll(1, timeout=30)
        consumer.commit()

        def poll() -> None:
            try:
                seen.extend(consumer.poll(3, timeout=30))
            except DecodeError as error:  # any exception inside a codec; it delivers the record
                seen.append(error.record)

        for step in count(1):
            in_transaction = then == "end of the transaction"
            with stage.producer.transaction(consumer) if in_transaction else nullcontext():
                seen.extend(consumer.poll(1, timeout=30))  # the next ones are fetched with it
                place = interrupted(poll, step)
                if then == "poll and commit":
                    seen.extend(consumer.poll(1, timeout=30))
            if not in_transaction:
                consumer.commit()
            assert list(consumer.committed().values()) == [len(seen)], place
            if place is None:
                break
        assert step > 50
        assert [record.offset for record in seen] == list(range(len(seen)))
