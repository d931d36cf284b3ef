"""The subscriptions and assignments that consumers of Kafka's classic protocol exchange. Pure.

The coordinator of a classic group only relays these bytes. It decodes them to show the group to
operators, and to assign partitions in a mixed group.

Source: Kafka's ``ConsumerProtocolSubscription`` and ``ConsumerProtocolAssignment``. Later versions
only append fields.
"""

from __future__ import annotations

import contextlib
import struct
from typing import TYPE_CHECKING

from streambus_broker.coordinators.entries import ClassicMember
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from streambus_broker.coordinators.shard import Group

_OWNED_VERSION, _RACK_VERSION = 1, 3
_MALFORMED = (struct.error, UnicodeDecodeError)
_NO_USER_DATA = struct.pack(">i", -1)


class Subscription(NamedTuple):
    """The metadata with which a consumer joins.

    Attributes:
        topics: The subscribed topics.
        owned: The partitions that it goes on reading during the rebalance (KIP-429).
        rack: Its rack, or None.
    """

    topics: tuple[str, ...]
    owned: Sequence[tuple[str, int]] = ()
    rack: str | None = None


class _Reader:
    """Reads consecutive fields; raises one of `_MALFORMED`."""

    def __init__(self, data: bytes) -> None:
        self._data, self._at = data, 0

    def number(self, code: str) -> int:
        value: int = struct.unpack_from(">" + code, self._data, self._at)[0]
        self._at += struct.calcsize(">" + code)
        return value

    def sized(self, length_code: str) -> bytes:
        length = max(0, self.number(length_code))
        value: bytes = struct.unpack_from(f"{length}s", self._data, self._at)[0]
        self._at += length
        return value

    def text(self) -> str:
        return self.sized("h").decode()

    def partitions(self) -> list[tuple[str, int]]:
        found: list[tuple[str, int]] = []
        for _ in range(self.number("I")):
            topic, count = self.text(), self.number("I")
            numbers = struct.unpack_from(f">{count}i", self._data, self._at)
            self._at += 4 * count
            found += [(topic, each) for each in numbers]
        return found


def classic_members(group: Group) -> list[ClassicMember]:
    """Return the members of a classic group's latest generation; empty for other groups."""
    return [ClassicMember(*each) for each in group.classic.members] if group.classic else []


def decode_subscription(metadata: bytes) -> Subscription | None:
    """Decode a consumer's subscription; None for bytes in another format."""
    reader, found = _Reader(metadata), None
    # Some clients declare version 1 without sending its fields.
    with contextlib.suppress(*_MALFORMED):
        version = reader.number("h")
        found = Subscription(tuple(reader.text() for _ in range(reader.number("I"))))
        reader.sized("i")  # the assignor's user data
        if version >= _OWNED_VERSION:
            found = found._replace(owned=reader.partitions())
        if version >= _RACK_VERSION:
            reader.number("i")  # the generation
            found = found._replace(rack=reader.text() or None)
    return found


def assigned_partitions(assignment: bytes) -> list[tuple[str, int]]:
    """Decode a consumer's assignment into (topic, partition) pairs.

    The result is empty for bytes in another format, such as Kafka Connect's.
    """
    try:
        return _Reader(assignment[2:]).partitions()
    except _MALFORMED:
        return []


def has_user_data(assignment: bytes) -> bool:
    """Whether an assignment holds more than partitions, as those of Kafka Streams do."""
    reader = _Reader(assignment[2:])
    try:
        reader.partitions()
        return bool(reader.sized("i"))
    except _MALFORMED:
        return bool(assignment)


def encode_subscription(topics: Sequence[str]) -> bytes:
    """Encode a subscription in version 0, which every client reads."""
    return b"".join((struct.pack(">hi", 0, len(topics)), *map(_text, topics), _NO_USER_DATA))


def encode_assignment(partitions: Iterable[tuple[str, int]]) -> bytes:
    """Encode an assignment in version 0, which every client reads."""
    topics: dict[str, list[int]] = {}
    for topic, number in sorted(partitions):
        topics.setdefault(topic, []).append(number)
    chunks = (
        _text(topic) + struct.pack(f">i{len(numbers)}i", len(numbers), *numbers)
        for topic, numbers in topics.items()
    )
    return b"".join((struct.pack(">hi", 0, len(topics)), *chunks, _NO_USER_DATA))


def _text(text: str) -> bytes:
    encoded = text.encode()
    return struct.pack(">h", len(encoded)) + encoded
