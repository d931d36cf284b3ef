"""Regression: clients rejected responses that listed all groups or topics of a large cluster."""

from __future__ import annotations

import pytest

from streambus_protocol import (
    DescribeGroupsResponse,
    GroupDescription,
    LinkTopicsResponse,
    SourceTopic,
    decode_message,
    encode_message,
)
from streambus_protocol.errors import MalformedMessageError


def test_list_of_100001_groups_is_decoded() -> None:
    group = GroupDescription(0, None, "g", "", -1, 0, 0, (), ())
    answer = DescribeGroupsResponse(0, None, (group,) * 100_001)
    assert decode_message(DescribeGroupsResponse, encode_message(answer, 1), 1) == answer


def test_link_decodes_default_maximum_of_topics() -> None:
    topic = SourceTopic("t", bytes(16), (1,), {f"setting-{each}": "1" for each in range(13)})
    answer = LinkTopicsResponse("c", (), (), ("*",), (), (topic,) * 20_000)
    assert decode_message(LinkTopicsResponse, encode_message(answer, 0), 0) == answer


def test_response_has_decoding_budget() -> None:
    body = b"\xdd" + (5_000_000).to_bytes(4) + b"\x90" * 5_000_000
    with pytest.raises(MalformedMessageError, match="more than 5000000 objects"):
        decode_message(DescribeGroupsResponse, body, 1)
