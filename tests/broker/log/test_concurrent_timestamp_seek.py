"""A consumer sought a time that no record had yet, and asked for the end of the log instead.

A record that was written between the two requests lay before that end, and was skipped.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_client import Consumer, TopicPartition
from streambus_client._consumer.core import offsets_for
from streambus_protocol import ListOffsetsResponse
from tests.client.stage import GroupHarness

if TYPE_CHECKING:
    from streambus_client._network.operations import Operation

WHERE = TopicPartition("t", 0)


def test_a_record_between_the_requests_is_not_skipped() -> None:
    with GroupHarness(records=0) as stage, Consumer(stage.address, "t") as consumer:
        time_ms = stage.producer.send("t", b"earlier").timestamp_ms + 1

        def write_after_the_first_answer(operation: Operation[Any]) -> Operation[Any]:
            answer = None
            while not isinstance(answer, ListOffsetsResponse):
                answer = yield operation.send(answer)
            stage.producer.send("t", b"in time", timestamp_ms=time_ms)
            try:
                while True:
                    answer = yield operation.send(answer)
            except StopIteration as end:
                return end.value

        seek = offsets_for(consumer._session, {WHERE: time_ms}, consumer._deadline())
        assert consumer._run(write_after_the_first_answer(seek)) == {WHERE: 1}
