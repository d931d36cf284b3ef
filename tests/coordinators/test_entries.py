"""Coordination log entries match their documentation and stay readable in later releases."""

from __future__ import annotations

import re
from pathlib import Path

import msgpack
import pytest

from streambus_broker.coordinators.entries import (
    ClaimValue,
    Entry,
    GroupValue,
    Key,
    Kind,
    MemberValue,
    decode_entry,
    encode_entry,
    group_key,
)

DOCUMENT = Path(__file__).parents[2] / "docs" / "formats" / "coordination.md"
CLAIM = Entry(
    Key(Kind.CLAIM, "billing", 7), ClaimValue("orders", 0, "m1", 5, 42, 3, (), 0x19B2E5F1000)
)


def test_output_matches_documented_example() -> None:
    text = DOCUMENT.read_text(encoding="utf-8")
    key, value = (re.search(rf"^{name} +([0-9a-f ]+)$", text, re.M) for name in ("key", "value"))
    assert key is not None
    assert value is not None
    assert encode_entry(CLAIM) == (bytes.fromhex(key[1]), bytes.fromhex(value[1]))


@pytest.mark.parametrize(
    "entry",
    [
        CLAIM,
        CLAIM._replace(value=None),
        Entry(Key(Kind.CLAIM, "ü", 2**40), ClaimValue("t", 9, "", 1, -3, -1, ((5, 7), (9, 12)))),
        Entry(group_key("g"), GroupValue("consumer", 5, -1)),
        Entry(Key(Kind.MEMBER, "g", "m"), MemberValue(None, "c", "h", None, ("a", "b*"))),
    ],
)
def test_entries_round_trip(entry: Entry) -> None:
    assert decode_entry(*encode_entry(entry)) == entry


def test_later_releases_may_add_fields_and_kinds() -> None:
    key, value = encode_entry(CLAIM)
    assert value is not None
    longer = msgpack.packb([2, *msgpack.unpackb(value)[1:], "new"])
    assert decode_entry(key, longer) == CLAIM
    assert decode_entry(msgpack.packb(["z", "later", 5]), longer) is None


@pytest.mark.parametrize("key", [b"", b"\xc1", b"\x01", msgpack.packb(["c", "g"])])
def test_invalid_entry_is_refused(key: bytes) -> None:
    with pytest.raises(ValueError, match="not an entry"):
        decode_entry(key, b"\x90")
