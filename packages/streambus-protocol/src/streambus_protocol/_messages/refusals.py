"""The error frame that names a missing grant; ``docs/formats/frame.md`` has its negotiation."""

from __future__ import annotations

from streambus_protocol._tuples import NamedTuple


class MissingGrant(NamedTuple):
    """Replaces an ``ErrorResponse`` with ``NOT_ALLOWED``, for a client that has opted in.

    Attributes:
        detail: The message that other clients get.
        problem: Who may not do what.
        user: The caller, as the broker has authenticated it.
        grant: The grant that would permit the request, such as ``read group:billing``.
    """

    detail: str
    problem: str
    user: str
    grant: str
