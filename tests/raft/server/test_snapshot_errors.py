"""An error in ``snapshot`` fails only that snapshot."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import anyio
import pytest

from streambus_raft import FileLogStorage, MemoryNetwork, RaftServer
from streambus_raft.errors import ProposalUnknownError, StateMachineError
from tests.raft.servers import Register, put, run, until

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

MISTAKES = {
    "raises": lambda: [json.dumps({"a set"}).encode()],
    "raises later": lambda: (json.dumps(value).encode() for value in [{"a set"}]),
    "bytes alone": lambda: b"{}",
    "text": lambda: ["{}"],
    "nothing": lambda: None,
}


def make(machine: Register, folder: Path) -> RaftServer:
    parts = machine, FileLogStorage(folder, node_id=1), MemoryNetwork().transport(1)
    return RaftServer(1, [1], *parts, bootstrap=True, snapshot_log_bytes=500)


@pytest.mark.parametrize("mistake", MISTAKES.values(), ids=MISTAKES)
def test_node_continues_without_the_snapshot(mistake: Callable[[], Any], tmp_path: Path) -> None:
    class Faulty(Register):
        def snapshot(self) -> Any:
            return mistake()

    async def test() -> None:
        async with make(Faulty(), tmp_path) as server:
            await server.wait_for_leader()
            files = set(tmp_path.rglob("*.data"))
            await server.propose(put("a", "x" * 500))
            await until(lambda: server.metrics().snapshots_failed)
            with pytest.raises(StateMachineError):
                await server.take_snapshot()
            await server.propose(put("b", 1))
            assert server.metrics().snapshots_failed == 2
            assert set(tmp_path.rglob("*.data")) == files
        async with make(Register(), tmp_path) as server:
            assert await server.read("a") == "x" * 500

    run(test)


def test_partly_applied_command_reaches_no_snapshot(tmp_path):
    class Faulty(Register):
        def apply(self, index, commands):
            results = super().apply(index, commands)
            assert "bad" not in self.values
            return results

    async def test():
        async with make(Faulty(), tmp_path) as server:
            await server.wait_for_leader()
            term = server.leadership.term

            async def propose_bad():
                with pytest.raises(ProposalUnknownError):
                    await server.propose_in_term(put("bad", 1), term)

            async with anyio.create_task_group() as group:
                group.start_soon(server.propose_in_term, put("a", "x" * 500), term)
                group.start_soon(propose_bad)
            await anyio.wait_all_tasks_blocked()
        async with make(Register(), tmp_path) as server:
            assert await server.read(None) == 2

    run(test)
