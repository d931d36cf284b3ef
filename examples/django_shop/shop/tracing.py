"""Exports a span for each request. StreamBus adds the spans of its jobs to the same trace."""

import os

from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

tracer = trace.get_tracer("shop")


def set_up():
    if "OTEL_EXPORTER_OTLP_ENDPOINT" in os.environ:
        provider = TracerProvider()
        provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
        trace.set_tracer_provider(provider)


def middleware(get_response):
    def traced(request):
        with tracer.start_as_current_span(request.method, kind=trace.SpanKind.SERVER) as span:
            span.set_attribute("url.path", request.path)
            return get_response(request)

    return traced
