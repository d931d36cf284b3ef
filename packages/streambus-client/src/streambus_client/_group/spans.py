"""The OpenTelemetry span around a handler, which continues the trace of its record's sender."""

from __future__ import annotations

import contextlib
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from streambus_client._telemetry.activation import ObservedClient
from streambus_client._telemetry.source import Source
from streambus_client._tracing import load_api
from streambus_client.errors import InvalidArgumentError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_client._telemetry.reporter import Reporter
    from streambus_client._types import Record


@contextlib.contextmanager
def consumer_span(
    job: Record[Any, Any] | list[Record[Any, Any]], consumer: object = None
) -> Iterator[None]:
    """Run a block in an OpenTelemetry consumer span, as ``run`` does with ``tracing=True``.

    An exception other than ``Postpone`` marks the span as failed.

    Args:
        job: a record, whose sender's trace and baggage the span continues; or a list of records,
            to whose senders the span links.
        consumer: the consumer or queue consumer that has read the job. The span then names its
            group and its server.

    Raises:
        InvalidArgumentError: opentelemetry-api is not installed, or ``consumer`` has the wrong
            type.
    """
    if consumer is not None and not isinstance(consumer, ObservedClient):
        raise InvalidArgumentError("consumer", f"is a {type(consumer).__name__}; pass a consumer")
    with _reporter(Source() if consumer is None else consumer._source).processing(job):
        yield


@lru_cache(maxsize=64)
def _reporter(source: Source) -> Reporter:
    load_api()
    from streambus_client._telemetry.reporter import Reporter

    return Reporter(source, tracing=True, metrics=False)
