"""The routes of the metrics. Their code is imported after the port serves the probes."""

from __future__ import annotations

from typing import TYPE_CHECKING

import anyio
from starlette.routing import Route

from streambus_broker.imports import import_serially

if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import ModuleType

    from starlette.requests import Request
    from starlette.responses import Response

    from streambus_broker.http.metrics.broker import Metrics
    from streambus_broker.http.view import BrokerView


async def import_metrics() -> ModuleType:
    """Import the metrics on a thread, so that the broker keeps serving."""
    return await anyio.to_thread.run_sync(import_serially, "streambus_broker.http.metrics.broker")


def metrics_routes(broker: BrokerView) -> Sequence[Route]:
    """Create the routes ``/metrics``, ``/metrics/detail`` and ``/metrics/kafka``."""
    metrics: Metrics | None = None

    def page(name: str) -> Route:
        async def serve(request: Request) -> Response:
            nonlocal metrics
            if metrics is None:
                module = await import_metrics()
                if metrics is None:  # a concurrent request may have created them
                    metrics = module.Metrics(broker)
            return await metrics.respond(name, request)

        return Route("/metrics" if name == "small" else f"/metrics/{name}", serve)

    return tuple(map(page, ("small", "detail", "kafka")))
