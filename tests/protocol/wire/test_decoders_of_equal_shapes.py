"""A message with lists of lists spoilt the decoder of one with lists of optional values.

Which of the two a process had met first decided whether the other could be read. A broker that had
shown its audit log created no topic with settings any more.
"""

from __future__ import annotations

from typing import NamedTuple

import pytest

from streambus_protocol._messages.body import decode_message, encode_message


class Nested(NamedTuple):
    groups: tuple[tuple[str, ...], ...]


class Optional(NamedTuple):
    values: tuple[str | None, ...]


class NestedLater(NamedTuple):
    groups: tuple[tuple[bytes, ...], ...]


class OptionalFirst(NamedTuple):
    values: tuple[bytes | None, ...]


@pytest.mark.parametrize(
    "messages",
    [
        (Nested((("a",),)), Optional(("a", None))),
        (OptionalFirst((b"a", None)), NestedLater(((b"a",),))),
    ],
    ids=["nested-first", "optional-first"],
)
def test_decoding_is_independent_of_earlier_messages(
    messages: tuple[tuple[object, ...], ...],
) -> None:
    for message in messages:
        assert decode_message(type(message), encode_message(message, 0), 0) == message
