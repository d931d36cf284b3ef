"""OpenTelemetry spans of requests, exported by OTLP over HTTP as the ``OTEL_*`` variables say.

A request whose frame carries a trace context continues that trace; any other request starts a new
trace, if it is sampled (``OTEL_TRACES_SAMPLER``). A span covers the handler: waiting for records or
for durability is excluded. Spans are exported in batches by a thread of the SDK, and dropped if the
collector does not keep up. Tracing never holds up a request.

Needs the extra ``streambus-broker[tracing]``; imported only if tracing is on.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from opentelemetry.sdk.resources import SERVICE_NAME, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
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


class Traces:
    """Opens a span around each request.

    Args:
        node_id: This broker's id, exported as an OpenTelemetry resource attribute.
        processor: Where spans go; None for OTLP over HTTP in batches.
    """

    def __init__(self, node_id: int, processor: SpanProcessor | None = None) -> None:
        if processor is None:
            from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter

            processor = BatchSpanProcessor(OTLPSpanExporter())
        resource = Resource.create({"service.instance.id": str(node_id)})
        if str(resource.attributes[SERVICE_NAME]).startswith("unknown_service"):
            resource = resource.merge(Resource({SERVICE_NAME: "streambus-broker"}))
        self._provider = TracerProvider(resource=resource)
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
            yield

    def handler_span(self, api: int) -> contextlib.AbstractContextManager[None]:
        """Open a span around a handler, unless one is open for the request's trace context."""
        if get_current_span().get_span_context().is_valid:
            return contextlib.nullcontext()
        return self.request(None, api)

    def close(self) -> None:
        """Export the remaining spans, and stop. Blocks for up to the exporter's timeout."""
        self._provider.shutdown()
