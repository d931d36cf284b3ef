"""An exception in one sync waiter blocked all later acknowledgements."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_broker.log.durability import DurabilityQueue
from streambus_storage import LSMTree

if TYPE_CHECKING:
    from pathlib import Path


def test_the_other_waiters_are_answered_and_the_fault_is_reported(tmp_path: Path) -> None:
    def fail(_error: Exception | None) -> None:
        raise LookupError

    async def run(tree: LSMTree) -> None:
        loop = asyncio.get_running_loop()
        reported: list[object] = []
        loop.set_exception_handler(lambda _, context: reported.append(type(context["exception"])))
        queue, synced = DurabilityQueue(tree, loop, lambda: None), loop.create_future()
        sequence = tree.put(b"key", b"value")
        queue.when_durable(sequence, fail)
        queue.when_durable(sequence, synced.set_result)
        assert await asyncio.wait_for(synced, 60) is None
        assert reported == [LookupError]

    with LSMTree.open(str(tmp_path)) as tree:
        asyncio.run(run(tree))
