"""Request tracing; started once the broker is serving, because its packages import slowly."""

from __future__ import annotations

from typing import TYPE_CHECKING

import anyio

from streambus_broker.telemetry import load_traces

if TYPE_CHECKING:
    from streambus_broker.network.server import DataServer
    from streambus_broker.requests.pipeline import Pipeline


async def trace_requests(server: DataServer, pipeline: Pipeline, node_id: int) -> None:
    """Trace requests from now on, until cancelled; then export the remaining spans."""
    traces = await anyio.to_thread.run_sync(load_traces, node_id)
    server.tracer = traces
    pipeline.enable_tracing()
    try:
        await anyio.sleep_forever()
    finally:
        with anyio.CancelScope(shield=True):
            await anyio.to_thread.run_sync(traces.close)
