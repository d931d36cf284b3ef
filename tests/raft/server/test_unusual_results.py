"""Regression: StopIteration in a query, or retrying a result with tuple keys, stopped the node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import anyio
import pytest

from streambus_raft import SessionRequest
from tests.raft.servers import BACKENDS, Cluster, Register, run

if TYPE_CHECKING:
    from collections.abc import Sequence


class Board(Register):
    def apply(self, index: int, commands: Sequence[bytes]) -> list[Any]:
        return [{(1, 2): index} for _ in commands]

    def query(self, query: Any) -> Any:
        return next(iter(query))


@pytest.mark.parametrize("backend", BACKENDS)
def test_stop_iteration_in_query_affects_only_its_caller(backend: str) -> None:
    async def test() -> None:
        async with anyio.create_task_group() as group:
            cluster = Cluster(group)
            cluster.make_machine = lambda _node: Board()
            server = await cluster.start(1, [1])
            with pytest.raises(RuntimeError, match="StopIteration"):
                await server.read([])
            assert await server.read([7]) == 7
            await cluster.stop(1)

    run(test, backend, seconds=10)


def test_result_with_tuple_keys_survives_retry() -> None:
    async def test() -> None:
        async with anyio.create_task_group() as group:
            cluster = Cluster(group)
            cluster.make_machine = lambda _node: Board()
            server = await cluster.start(1, [1])
            request = SessionRequest((await server.open_session()).number, 1, 1)
            first = await server.propose(b"", request=request)
            assert await server.propose(b"", request=request) == first
            await cluster.stop(1)

    run(test)
