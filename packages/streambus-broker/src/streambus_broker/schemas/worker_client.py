"""The client of the schema worker process, which is started on first use.

The worker is killed if a task exceeds `RESPONSE_TIMEOUT_S`, or after an idle period. Requests that
arrive meanwhile wait for the next worker.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from streambus_broker.errors import SchemaError
from streambus_broker.schemas.worker import DONE, INVALID, MISSING
from streambus_broker.schemas.worker_process import LOAD_TIMEOUT_S, WorkerProcess

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

RESPONSE_TIMEOUT_S = 10.0
_WAITING_MAX = 100
"""The most requests that may wait for the worker; further requests are rejected."""
_INSTALL = (
    "pip install 'avro>=1.12,<2' 'googleapis-common-protos>=1.63' 'grpcio-tools>=1.70'"
    " 'jsonschema-rs>=0.66,<1' 'protobuf>=5.26' 'referencing>=0.28.4'"
)


class WorkerClient:
    """Runs schema tasks in a worker process. To be used on an event loop."""

    def __init__(self) -> None:
        self._worker: WorkerProcess | None = None
        self._lock = asyncio.Lock()
        self._waiting = 0
        self._is_closed = False

    async def run_task(self, kinds: Collection[str], task: str, *arguments: Any) -> Any:
        """Run a task in the worker process (`worker`).

        Args:
            kinds: The formats of the schemas that the task concerns.
            task: The name of the task to run.
            arguments: The task's arguments.

        Raises:
            SchemaError: The schema is invalid or exceeds the worker's limits, libraries are
                missing, too many requests are waiting, or the client is closed.
        """
        if self._waiting >= _WAITING_MAX:
            raise SchemaError(42901, "too many schemas are being parsed: try again in a moment")
        self._waiting += 1
        try:
            async with self._lock:
                code, response = await self._exchange(kinds, [task, *arguments])
        finally:
            self._waiting -= 1
        if code == DONE:
            return response
        if code == INVALID:
            raise SchemaError(42201, f"Invalid schema: {response}")
        detail = (
            f"the broker lacks the parser for this schema type ({response}): run `{_INSTALL}` there"
        )
        raise SchemaError(50101, detail)

    async def _exchange(self, kinds: Collection[str], request: Sequence[Any]) -> Any:
        """Send a request to the worker, starting one if necessary."""
        if self._worker is not None:
            response = await _load_and_send(self._worker, kinds, request)
            if response is not None:
                return response
            self._worker.close()  # it may have exited before this request
        self._check_open()
        worker = self._worker = await WorkerProcess.start()
        response = None if self._is_closed else await _load_and_send(worker, kinds, request)
        if response is not None:
            return response
        worker.close()
        self._check_open()
        if unloaded := sorted(set(kinds) - worker.loaded):
            return [MISSING, f"loading the {unloaded[0]} parser failed"]
        return [INVALID, f"the parser crashed, or took more than {RESPONSE_TIMEOUT_S:g} s"]

    def _check_open(self) -> None:
        if self._is_closed:
            raise SchemaError(50301, "this broker is shutting down: use another broker")

    def close(self) -> None:
        """Kill the worker, even if it is still starting, and reject all later requests."""
        self._is_closed = True
        if self._worker is not None:
            self._worker.close()


async def _load_and_send(
    worker: WorkerProcess, kinds: Collection[str], request: Sequence[Any]
) -> Any:
    """Load the needed parsers in the worker, then send the request; None if the worker dies."""
    for kind in kinds:
        if kind not in worker.loaded:
            response = await worker.exchange(["load", kind], LOAD_TIMEOUT_S)
            if response is None or response[0] != DONE:
                return response
            worker.loaded.add(kind)
    return await worker.exchange(request, RESPONSE_TIMEOUT_S)
