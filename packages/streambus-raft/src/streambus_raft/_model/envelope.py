"""The content of a command entry: the proposals of one event-loop turn, as msgpack columns.

Consensus, storage and transport have a cost per entry, so many proposals are batched into one
entry. The entry records the node that accepted the proposals. That node can therefore return the
results to its callers, even if another node appended the entry.

Grammar (msgpack): ``[version, node, ticket, commands]``, or ``[version, node, ticket, commands,
requests]`` if a command belongs to a client session. ``requests[i]`` is ``nil`` or ``[session,
sequence, acknowledged_below]``. A session is opened by an empty command with
``requests[i] = [0, expire_after_entries, 0]``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgpack

from streambus_raft._arguments import validate_int
from streambus_raft._model.membership import UNPACK_ERRORS
from streambus_raft._types import NUMBER_MAX
from streambus_raft.errors import EnvelopeError, EnvelopeVersionError, InvalidTypeError

if TYPE_CHECKING:
    from collections.abc import Sequence

VERSION: Final = 1
OPEN_SESSION: Final = 0
"""The reserved session number that marks a request to open a new session."""


class SessionRequest(NamedTuple):
    """The session and the request that a command belongs to.

    Attributes:
        session: The number that opening the session returned, from 1.
        sequence: The number of the request within its session, from 1. A retry uses the same
            number.
        acknowledged_below: The client has the results of all requests below this number, so no
            node needs to keep them. At most ``sequence``.
    """

    session: int
    sequence: int
    acknowledged_below: int


def validate_request(request: object) -> SessionRequest:
    """Validate and return a caller's session request.

    Raises:
        InvalidTypeError: the request is not three integers.
        InvalidArgumentError: a number is out of range.
    """
    if not isinstance(request, tuple) or len(request) != 3:
        raise InvalidTypeError(f"a session request must be a SessionRequest, not {request!r:.60}")
    session, sequence, acknowledged_below = request
    sequence = validate_int("a request's sequence", sequence, 1)
    return SessionRequest(
        validate_int("a request's session", session, OPEN_SESSION),
        sequence,
        validate_int("a request's acknowledged_below", acknowledged_below, 0, sequence),
    )


class Envelope(NamedTuple):
    """The batch of proposals that one log entry contains.

    Attributes:
        node: The node whose callers wait for the results.
        ticket: The id that the proposing node gave to this batch; 0 if no caller waits.
        commands: The commands, in the order in which they are applied.
        requests: For each command its session request or None; None if no command has one.
    """

    node: int
    ticket: int
    commands: Sequence[bytes]
    requests: Sequence[SessionRequest | None] | None


def encode_envelope(envelope: Envelope) -> bytes:
    """Encode an envelope as the data of a log entry. Cost: one copy of the commands."""
    parts = envelope[:3] if envelope.requests is None else envelope
    packer = msgpack.Packer(buf_size=256 * (len(envelope.commands) + 1))  # it grows as needed
    packed: bytes = packer.pack((VERSION, *parts))
    return packed


def decode_envelope(data: bytes) -> Envelope:
    """Decode an entry's content.

    All nodes, including later versions, must agree on whether the same bytes are valid.
    Otherwise one node would apply an entry that another skips.

    Raises:
        EnvelopeVersionError: a newer version of this library wrote it.
        EnvelopeError: the data is not an envelope.
    """
    try:
        fields = msgpack.unpackb(data, raw=False, use_list=True)
    except UNPACK_ERRORS as exc:
        raise EnvelopeError(f"a committed entry is not valid msgpack: {exc}") from exc
    if not isinstance(fields, list) or not fields or type(fields[0]) is not int:
        raise EnvelopeError("a committed entry does not begin with a version")
    if fields[0] > VERSION:
        raise EnvelopeVersionError(fields[0])
    if fields[0] != VERSION:
        raise EnvelopeError(f"a committed entry has the unknown envelope version {fields[0]}")
    if len(fields) not in (4, 5):
        raise EnvelopeError(f"an envelope has {len(fields)} fields; expected 4 or 5")
    node, ticket, commands = fields[1:4]
    if not _is_number(node) or not _is_number(ticket) or not _all_bytes(commands):
        raise EnvelopeError("an envelope's field has a wrong type")
    requests = _decode_requests(fields[4], len(commands)) if len(fields) == 5 else None
    return Envelope(node, ticket, commands, requests)


def _decode_requests(column: object, count: int) -> list[SessionRequest | None]:
    if not isinstance(column, list) or len(column) != count:
        raise EnvelopeError("an envelope's requests do not match its commands")
    requests: list[SessionRequest | None] = []
    for fields in column:
        if fields is None:
            requests.append(None)
        elif isinstance(fields, list) and len(fields) == 3 and all(map(_is_number, fields)):
            requests.append(SessionRequest._make(fields))
        else:
            raise EnvelopeError("a session request is malformed")
    return requests


def _is_number(value: object) -> bool:
    return type(value) is int and 0 <= value <= NUMBER_MAX


def _all_bytes(values: object) -> bool:
    return isinstance(values, list) and set(map(type, values)) <= {bytes}
