"""Turns a producer's ``delay_ms`` into the header that queues read.

Brokers ignore the header in a topic whose ``delay_ms_max`` is 0, and so do earlier releases. The
producer therefore checks that setting itself: otherwise the job would run at once.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from streambus_client._arguments import INT_64_MAX, validate_duration, validate_headers
from streambus_client._network.operations import partition_count, request_any
from streambus_client.errors import InvalidArgumentError, error_for
from streambus_protocol import DELIVER_AT_HEADER, ErrorCode

if TYPE_CHECKING:
    from streambus_client._network.operations import Operation, Session
    from streambus_client._types import HeadersLike


class DelayLimits:
    """Caches each topic's ``delay_ms_max`` for as long as other metadata."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[int, bytes | None, float]] = {}  # limit, topic id, expiry

    def allows(self, session: Session, topic: str, delay_ms: int) -> bool:
        """Whether the cached limit is current, and allows a delay."""
        limit_ms, topic_id, until_s = self._known.get(topic, (0, None, 0.0))
        is_current = session.clock() < until_s and topic_id == session.cluster.topic_id(topic)
        return is_current and delay_ms <= limit_ms

    def refresh(self, session: Session, topic: str, deadline: float) -> Operation[dict[str, str]]:
        """Fetch a topic's limit; return all its settings.

        Raises:
            ClientError: the topic does not exist, or its settings cannot be read.
        """
        from streambus_protocol import DescribeTopicsRequest  # slow to import

        yield from partition_count(session, topic, deadline)
        session.cluster.prefer_controller()  # other brokers may not know a new value yet
        response, _ = yield from request_any(session, DescribeTopicsRequest((topic,)), deadline)
        settings = {}
        for found in response.topics:
            if found.error:
                raise error_for(found.error, f"topic {topic!r}", found.detail or "")
            settings = {each.name: each.value for each in found.settings}
        limit_ms = int(settings.get("delay_ms_max", 0))
        until_s = session.clock() + session.options.metadata_age_s_max
        self._known[topic] = limit_ms, session.cluster.topic_id(topic), until_s
        return settings


def validate_delay(value: object) -> int:
    """Round a delay up to whole milliseconds.

    Raises:
        InvalidArgumentError: the value is not a number, or is out of range.
    """
    if (delay_ms := validate_duration("delay_ms", value, zero=True)) > INT_64_MAX:
        raise InvalidArgumentError("delay_ms", f"is {value}; use at most the topic's delay_ms_max")
    return math.ceil(delay_ms)


def check_delay(topic: str, delay_ms: int, settings: dict[str, str]) -> None:
    """Check a delay against its topic's limit.

    Raises:
        InvalidDelayError: the delay is longer.
    """
    if delay_ms > (limit_ms := int(settings.get("delay_ms_max", 0))):
        changes = f"-c delay_ms_max={delay_ms}"
        if 0 <= int(settings.get("retention_ms", -1)) <= delay_ms:
            changes += f" -c retention_ms={2 * delay_ms}"
        detail = (
            f"the delay is {delay_ms} ms, but the topic's delay_ms_max is {limit_ms}; raise it with"
            f" `streambus topic alter {topic} {changes}`"
        )
        raise error_for(ErrorCode.INVALID_DELAY, f"topic {topic!r}", detail)


def with_delay(headers: HeadersLike | None, now_ms: int, delay_ms: int) -> HeadersLike:
    """Return the headers with a delivery time, which replaces that of a forwarded record.

    Raises:
        InvalidArgumentError: the headers are malformed.
    """
    flat: Any = [] if headers is None else validate_headers(headers)
    pairs = zip(flat[::2], flat[1::2], strict=True)
    kept = [each for each in pairs if each[0] != DELIVER_AT_HEADER]
    if delay_ms:  # the clock rounds down, so add a millisecond
        kept.append((DELIVER_AT_HEADER, b"%d" % (now_ms + 1 + delay_ms)))
    return kept
