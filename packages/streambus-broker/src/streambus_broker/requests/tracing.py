"""Request tracing; started once the broker is serving, because its packages import slowly."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

import anyio

from streambus_broker.config.addresses import OFF
from streambus_broker.imports import import_serially

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

    from streambus_broker.config.broker import BrokerConfig
    from streambus_broker.network.server import DataServer
    from streambus_broker.requests.pipeline import Pipeline
    from streambus_broker.telemetry.logs import Logger
    from streambus_broker.telemetry.traces import Traces


def select_exporters(config: BrokerConfig, logger: Logger) -> list[EntryPoint]:
    """Return the span exporters; none if tracing is off. Raises as `find_exporters`."""
    if config.tracing == OFF:
        return []
    from streambus_broker.telemetry.exporters import find_exporters  # imported only if used

    return find_exporters(os.environ, lambda event: logger.warning("start", event))


def _load_traces(node_id: int, exporters: list[EntryPoint]) -> Traces:
    export = import_serially("opentelemetry.sdk.trace.export")
    module = import_serially("streambus_broker.telemetry.traces")
    for each in exporters:
        import_serially(each.module)
    processors = [export.BatchSpanProcessor(each.load()()) for each in exporters]
    traces: Traces = module.Traces(node_id, *processors)
    return traces


async def trace_requests(
    server: DataServer, pipeline: Pipeline, node_id: int, exporters: list[EntryPoint]
) -> None:
    """Trace requests from now on, until cancelled; then export the remaining spans."""
    traces = await anyio.to_thread.run_sync(_load_traces, node_id, exporters)
    server.tracer = traces
    pipeline.enable_tracing()
    try:
        await anyio.sleep_forever()
    finally:
        with anyio.CancelScope(shield=True):
            await anyio.to_thread.run_sync(traces.close)
