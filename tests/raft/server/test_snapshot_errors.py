"""Regression: an error in ``snapshot`` counted as a permanent disk failure on every node."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from streambus_raft import FileLogStorage, MemoryNetwork, RaftServer
from streambus_raft.errors import StateMachineError
from tests.raft.servers import Register, put, run

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

MISTAKES = {
    "raises later": lambda: (json.dumps(value).encode() for value in [{"a set"}]),
    "bytes alone": lambda: b"{}",
    "text": lambda: ["{}"],
    "nothing": lambda: None,
}


def make(machine: Register, folder: Path) -> RaftServer:
    parts = machine, FileLogStorage(folder, node_id=1), MemoryNetwork().transport(1)
    return RaftServer(1, [1], *parts, bootstrap=True, snapshot_log_bytes=500)


@pytest.mark.parametrize("mistake", MISTAKES.values(), ids=MISTAKES)
def test_node_recovers_after_state_machine_is_fixed(
    mistake: Callable[[], Any], tmp_path: Path
) -> None:
    class Faulty(Register):
        def snapshot(self) -> Any:
            return mistake()

    async def test() -> None:
        async with make(Faulty(), tmp_path) as server:
            await server.wait_for_leader()
            await server.propose(put("a", "x" * 500))
            failure = await server.wait_failed()
        async with make(Register(), tmp_path) as server:
            assert await server.read("a") == "x" * 500
        assert isinstance(failure, StateMachineError)

    run(test)
