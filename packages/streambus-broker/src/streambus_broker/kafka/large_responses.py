"""Responses that are too large to translate and encode in one step of the event loop."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_broker.kafka.translation import Translation
from streambus_broker.network.steps import run_to_completion

if TYPE_CHECKING:
    from streambus_broker.network.steps import Steps

LARGE_REQUEST_BYTES = 16 * 1024
_ENTRIES_MAX = 1_000


class SlicedTranslation(Translation):
    """A request translation that yields to the event loop while building its response."""

    def response_steps(self, found: Any, throttle_ms: int) -> Steps[Any]:
        """Convert the native response into Kafka's response."""
        raise NotImplementedError

    def to_response(self, found: Any, throttle_ms: int) -> Any:
        """Build Kafka's response by running `response_steps` without yielding to the event loop."""
        return run_to_completion(self.response_steps(found, throttle_ms))


def is_large(message: Any) -> bool:
    """Whether a message's arrays contain more than `_ENTRIES_MAX` entries in total."""
    parts = [message] if isinstance(message, tuple) else []
    for part in parts:
        for field in part:
            if type(field) is tuple and field and isinstance(field[0], tuple):
                if len(parts) + len(field) > _ENTRIES_MAX:
                    return True
                parts += field  # a breadth-first search
    return False
