"""Regression: a server released its directory while a thread was still writing a snapshot.

The next open removed the unfinished data, and the thread then wrote the snapshot's metadata. From
then on the log was rejected as corrupt.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import anyio
import pytest

from streambus_raft import FileLogStorage, MemoryNetwork, RaftServer
from tests.raft.servers import BACKENDS, Register, put, run, until

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

SLOW_SECONDS = 0.2
"""Longer than a server needs to stop. A correct server passes with any value."""


class Slow(Register):
    """Writes and restores snapshots slowly."""

    def __init__(self) -> None:
        super().__init__()
        self.is_busy = False

    def _dawdle(self) -> None:
        self.is_busy = True
        time.sleep(SLOW_SECONDS)
        self.is_busy = False

    def _slowly(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        self._dawdle()
        yield from chunks

    def snapshot(self) -> Iterable[bytes]:
        return self._slowly(super().snapshot())

    def restore(self, chunks: Iterable[bytes]) -> None:
        super().restore(chunks)
        self._dawdle()


def make(machine: Register, folder: Path, snapshot_log_bytes: int = 0) -> RaftServer:
    parts = machine, FileLogStorage(folder, node_id=1), MemoryNetwork().transport(1)
    return RaftServer(1, [1], *parts, bootstrap=True, snapshot_log_bytes=snapshot_log_bytes)


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("by_hand", [False, True])
def test_no_thread_outlives_its_server(backend: str, by_hand: bool, tmp_path: Path) -> None:
    async def test() -> None:
        machine = Slow()
        async with anyio.create_task_group() as group:
            async with make(machine, tmp_path, 0 if by_hand else 500) as server:
                await server.wait_for_leader()
                await server.propose(put("a", "x" * 500))
                if by_hand:
                    group.start_soon(server.take_snapshot)
                await until(lambda: machine.is_busy or bool(server.metrics().snapshots_saved))
            assert not machine.is_busy, "it still writes"
        again = Slow()
        async with make(again, tmp_path):
            await until(lambda: bool(again.count))
        assert not again.is_busy, "it still restores"

    run(test, backend)
