"""``wait_failed`` never returned after an orderly stop: a supervisor outlived its server."""

from __future__ import annotations

import anyio
import pytest

from streambus_raft import MemoryLogStorage, MemoryNetwork, RaftServer
from streambus_raft.errors import RaftError, StoppedError
from tests.raft.servers import BACKENDS, Register, run


@pytest.mark.parametrize("backend", BACKENDS)
def test_wait_failed_returns_stopped_error_if_not_running(backend: str) -> None:
    async def test() -> None:
        parts = Register(), MemoryLogStorage(1), MemoryNetwork().transport(1)
        server = RaftServer(1, [1], *parts, bootstrap=True)
        reasons: list[RaftError] = []

        async def supervise() -> None:
            reasons.append(await server.wait_failed())

        async with anyio.create_task_group() as group, server:
            group.start_soon(supervise)
            await server.read(None)
            assert not reasons
        await supervise()
        server = RaftServer(1, [1], *parts)
        await supervise()
        assert [type(each) for each in reasons] == [StoppedError] * 3

    run(test, backend, seconds=10)
