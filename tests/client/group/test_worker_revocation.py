"""Regression: a partition was revoked between a worker releasing a record and marking it done.

The next owner handled the record again.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from tests.client.stage import WAIT_S_MAX, GroupHarness
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from streambus_client import Record


def test_the_heartbeat_thread_may_run_at_each_line_after_the_handler() -> None:
    with GroupHarness(records=1) as stage, stage.member() as consumer:
        stage.admin.create_topic("other")
        member = consumer._member

        def give_back(*_: Any) -> Any:
            if not consumer._lock._is_owned():
                consumer._run(member.group.release_revoked())
            return give_back

        def handle(_: Record) -> None:
            consumer.subscribe("other")
            wait_until(lambda: ("t", 0) not in consumer.health().partitions, timeout_s=WAIT_S_MAX)
            consumer.stop()
            sys.settrace(lambda *_: None)
            sys._getframe(2).f_trace = give_back

        consumer.run(handle)
        consumer.close()
        assert stage.committed()[0] == 1
