"""A member waited for records, in one call, for longer than ``handler_timeout_ms``.

It counted as stalled, gave up its partitions, and never got any again.
"""

from __future__ import annotations

import threading
from typing import Any

from tests.client.both import maybe_await
from tests.client.stage import GroupHarness, both


@both
def test_a_record_after_a_long_silence_is_delivered(shell: str) -> None:
    with GroupHarness(records=0) as stage:
        # The heartbeat that follows the handler's timeout leaves within three seconds.
        late = threading.Timer(4.0, stage.producer.send, ("t", b"late"))

        async def scenario(consumer: Any) -> None:
            late.start()
            records = await maybe_await(consumer.poll(timeout=20))
            late.join()
            assert [record.value for record in records] == [b"late"]

        stage.run(shell, scenario, handler_timeout_ms=1000)
