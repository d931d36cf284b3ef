"""OpenTelemetry tracing: creates a span for each send, and propagates its trace context.

Enabled by ``tracing=True``. The frame carries the context to the broker. The record header
``traceparent`` (W3C Trace Context) carries it to consumers.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from streambus_client._version import __version__
from streambus_client.errors import InvalidArgumentError
from streambus_protocol import TRACEPARENT_HEADER, TraceContext

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_client._types import Headers

frame_context: ContextVar[bytes] = ContextVar("streambus_frame_context", default=b"")
"""The trace context that precedes the body of current requests; may be empty."""


class Tracing:
    """The spans and trace contexts of a producer with ``tracing=True``.

    Raises:
        InvalidArgumentError: opentelemetry-api is not installed.
    """

    def __init__(self) -> None:
        try:
            from opentelemetry import trace
        except ImportError as error:
            raise InvalidArgumentError(
                "tracing", "needs a library; run: pip install 'opentelemetry-api>=1.27,<2'"
            ) from error
        self._trace = trace
        self._tracer = trace.get_tracer("streambus_client", __version__)

    @contextlib.contextmanager
    def send_span(self, topic: str, headers: Headers | None) -> Iterator[Headers | None]:
        """Open a span around a send; yield the headers with the span's context."""
        with self._tracer.start_as_current_span(
            f"send {topic}",
            kind=self._trace.SpanKind.PRODUCER,
            attributes={
                "messaging.system": "streambus",
                "messaging.operation.name": "send",
                "messaging.destination.name": topic,
            },
        ) as span:
            context = _context(span)
            token = frame_context.set(context.to_bytes() if context is not None else b"")
            try:
                yield _with_context(headers, context)
            finally:
                frame_context.reset(token)

    def inject_context(self, headers: Headers | None) -> Headers | None:
        """Return the headers with the context of the caller's span, if it has one."""
        return _with_context(headers, _context(self._trace.get_current_span()))


def _context(span: Any) -> TraceContext | None:
    context = span.get_span_context()
    if not context.is_valid:
        return None
    return TraceContext(
        context.trace_id.to_bytes(16, "big"),
        context.span_id.to_bytes(8, "big"),
        int(context.trace_flags),
    )


def _with_context(headers: Headers | None, context: TraceContext | None) -> Headers | None:
    if context is None:
        return headers
    pairs = headers.items() if isinstance(headers, Mapping) else headers or ()
    if any(name == TRACEPARENT_HEADER for name, _ in pairs):
        return headers  # the caller propagates its own context
    return [*pairs, (TRACEPARENT_HEADER, context.to_traceparent().encode())]
