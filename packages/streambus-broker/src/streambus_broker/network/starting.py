"""Makes a starting broker's refusals retriable, if newer metadata could change them.

Until it has caught up, a broker may lack users, grants and the cluster level. A final refusal
would stop a client that has merely reconnected early.
"""

from __future__ import annotations

from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode

_BASED_ON_METADATA = frozenset({ErrorCode.NOT_ALLOWED, ErrorCode.UNSUPPORTED_VERSION})


def starting_error(detail: str) -> RefusedError:
    """The retriable refusal that replaces a final one."""
    return RefusedError(
        ErrorCode.TOO_BUSY, f"the broker has not loaded the current metadata yet; so far: {detail}"
    )


def refusal_to_send(error: RefusedError, *, is_caught_up: bool) -> tuple[ErrorCode, str]:
    """The code and detail with which to refuse a whole request."""
    if not is_caught_up and error.code in _BASED_ON_METADATA:
        error = starting_error(error.detail)
    return error.code, error.detail
