"""Regression: decoders for nested lists and for lists of optional values collided.

Whichever type a process decoded first could make the other unreadable. After serving its audit log,
a broker could no longer create topics with settings.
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
