"""OpenTelemetry spans of requests, configured by the ``OTEL_*`` variables.

A request whose frame carries a trace context continues that trace; any other request starts a new
trace, if it is sampled (``OTEL_TRACES_SAMPLER``). A span covers the handler: waiting for records or
for durability is excluded. Spans are exported in batches by a thread of the SDK, and dropped if the
collector does not keep up. Tracing never holds up a request.

Needs the extra ``streambus-broker[tracing]``; imported only if tracing is on.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.trace import (
    NonRecordingSpan,
    SpanContext,
    SpanKind,
    TraceFlags,
    get_current_span,
    set_span_in_context,
)

from streambus_protocol import ApiKey

if TYPE_CHECKING:
    from collections.abc import Iterator

    from opentelemetry.sdk.trace import SpanProcessor

    from streambus_protocol import TraceContext

_NAMES = {int(api): f"streambus {api.name.lower()}" for api in ApiKey}
_OPERATION_TYPES = {int(ApiKey.PRODUCE): "send", int(ApiKey.FETCH): "receive"}


class Traces:
    """Opens a span around each request.

    Args:
        node_id: This broker's id, the default of the resource attribute ``service.instance.id``.
        processors: Each receives every span.
    """

    def __init__(self, node_id: int, *processors: SpanProcessor) -> None:
        defaults = {"service.name": "streambus-broker", "service.instance.id": str(node_id)}
        resource = Resource.create(defaults).merge(OTELResourceDetector().detect())
        self._provider = TracerProvider(resource=resource)
        for processor in processors:
            self._provider.add_span_processor(processor)
        self._tracer = self._provider.get_tracer("streambus_broker")

    @contextlib.contextmanager
    def request(self, context: TraceContext | None, api: int) -> Iterator[None]:
        """Open the span of one request; the span records any exception raised in the block."""
        parent = None
        if context is not None:
            remote = SpanContext(
                int.from_bytes(context.trace_id),
                int.from_bytes(context.span_id),
                is_remote=True,
                trace_flags=TraceFlags(context.flags),
            )
            parent = set_span_in_context(NonRecordingSpan(remote))
        with self._tracer.start_as_current_span(
            _NAMES.get(api, f"streambus api {api}"), context=parent, kind=SpanKind.SERVER
        ) as span:
            span.set_attribute("messaging.system", "streambus")
            if api in _OPERATION_TYPES:
                span.set_attribute("messaging.operation.name", ApiKey(api).name.lower())
                span.set_attribute("messaging.operation.type", _OPERATION_TYPES[api])
            yield

    def handler_span(self, api: int) -> contextlib.AbstractContextManager[None]:
        """Open a span around a handler, unless one is open for the request's trace context."""
        if get_current_span().get_span_context().is_valid:
            return contextlib.nullcontext()
        return self.request(None, api)

    def close(self) -> None:
        """Export the remaining spans, and stop. Blocks for up to the exporter's timeout."""
        self._provider.shutdown()
