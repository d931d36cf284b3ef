"""Server-level messages that forward proposals to the leader.

A follower sends its callers' commands to the leader, which appends them with their origin and sends
no acknowledgement. The follower returns the results when it applies the entry. The leader responds
only to reject a proposal, in which case nothing was appended.
"""

from __future__ import annotations

from typing import Final, NamedTuple, TypeAlias

import msgpack

from streambus_raft._model.envelope import decode_envelope
from streambus_raft._model.membership import UNPACK_ERRORS
from streambus_raft._model.messages import Message
from streambus_raft._types import NUMBER_MAX, NodeId
from streambus_raft.errors import EnvelopeError, MessageMalformedError

NOT_LEADER: Final = 0
BUSY: Final = 1
TOO_LARGE: Final = 2
_FORWARD: Final = 1
_REFUSED: Final = 2


class Forward(NamedTuple):
    """A request to append proposals.

    Attributes:
        sender: The node that accepted the proposals from its callers.
        to: The leader, as far as the sender knows.
        data: An encoded envelope whose node is ``sender``.
    """

    sender: NodeId
    to: NodeId
    data: bytes


class ForwardRefused(NamedTuple):
    """A rejection of forwarded proposals, which were not appended and will not be.

    Attributes:
        sender: The node that refuses.
        to: The node that forwarded the proposals.
        ticket: The id that the forwarding node gave to the batch of proposals.
        reason: ``NOT_LEADER``, ``BUSY`` or ``TOO_LARGE``.
        leader: The node to retry at; 0 if it is unknown.
    """

    sender: NodeId
    to: NodeId
    ticket: int
    reason: int
    leader: int


ForwardMessage: TypeAlias = Forward | ForwardRefused
"""The messages used to forward proposals."""

PeerMessage: TypeAlias = Message | ForwardMessage
"""All messages between servers."""


def encode_forward(message: ForwardMessage) -> bytes:
    """Encode a forwarding message as one array: its type code, then its fields."""
    kind = _FORWARD if isinstance(message, Forward) else _REFUSED
    packed: bytes = msgpack.packb((kind, *message))
    return packed


def decode_forward(data: bytes | memoryview) -> ForwardMessage:
    """Decode a message from the wire.

    Raises:
        MessageMalformedError: the data is not a forwarding message, or its envelope is malformed.
    """
    try:
        fields = msgpack.unpackb(data, use_list=False)
    except UNPACK_ERRORS as exc:
        raise MessageMalformedError(f"a forwarding message is not valid msgpack: {exc}") from exc
    if not isinstance(fields, tuple) or not fields:
        raise MessageMalformedError("a forwarding message is not an array")
    kind, *rest = fields
    if kind == _FORWARD and len(rest) == 3 and type(rest[2]) is bytes:
        _check_numbers(rest[:2])
        try:
            origin = decode_envelope(rest[2]).node
        except EnvelopeError as exc:
            raise MessageMalformedError(str(exc)) from exc
        if origin != rest[0]:
            raise MessageMalformedError(
                f"node {rest[0]} forwarded proposals that belong to node {origin}"
            )
        return Forward._make(rest)
    if kind == _REFUSED and len(rest) == 5:
        _check_numbers(rest)
        return ForwardRefused._make(rest)
    raise MessageMalformedError("a forwarding message has an unknown kind or shape")


def _check_numbers(values: list[object]) -> None:
    for value in values:
        if type(value) is not int or not 0 <= value <= NUMBER_MAX:
            raise MessageMalformedError("a number in a forwarding message is out of range")
