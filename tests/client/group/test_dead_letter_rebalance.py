"""Regression: a handler failed permanently while its partition was being revoked.

The record was committed as done, but was not stored as a dead letter.
"""

from __future__ import annotations

import threading
from typing import Any

from streambus_client import Consumer, TopicPartition
from tests.client.both import maybe_await
from tests.client.stage import WAIT_S_MAX, GroupHarness, both, until
from tests.support.waiting import wait_until


@both
def test_dead_letter_is_stored_before_revocation(shell: str) -> None:
    with GroupHarness(partitions=2, records=1) as stage:
        stage.admin.create_topic("dead")
        begun: list[int] = []
        joining = threading.Lock()

        async def scenario(consumer: Any) -> None:
            def begin(record: Any) -> None:
                with joining:
                    begun.append(record.partition)
                    if len(begun) == 2:
                        stage.idle_member()

            def is_asked_back() -> bool:
                return len(begun) == 2 and len(consumer.health().partitions) == 1

            def fail(record: Any) -> None:
                if TopicPartition("t", record.partition) not in consumer.health().partitions:
                    consumer.stop()
                raise ValueError

            def blocking(record: Any) -> None:
                begin(record)
                wait_until(is_asked_back, timeout_s=WAIT_S_MAX)
                fail(record)

            async def awaiting(record: Any) -> None:
                begin(record)
                await until(is_asked_back)
                fail(record)

            handler = blocking if shell == "blocking" else awaiting
            await maybe_await(consumer.run(handler, workers=2, dead_letters="dead"))

        stage.run(shell, scenario)
        assert stage.committed() == {0: 1, 1: 1}
        with Consumer(stage.address, "dead", start="earliest") as reader:
            letters = reader.poll(1, timeout=10) + reader.poll(1, timeout=10)
        assert len(letters) == 2
