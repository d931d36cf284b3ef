"""A message that is encoded in parts has the same bytes as one that is encoded at once."""

import pytest

from streambus_protocol import (
    APIS,
    ApiKey,
    DescribeGroupsResponse,
    GroupDescription,
    GroupMember,
    encode_message,
    encode_message_parts,
)


@pytest.mark.parametrize("count", [0, 1, 250, 251, 1_020])
def test_the_parts_equal_the_whole_in_every_version(count):
    members = (GroupMember("m", None, "client", "host", None, ("t",), 0, 0),)
    groups = (GroupDescription(0, None, str(n), "", -1, 1, 0, members, ()) for n in range(count))
    message = DescribeGroupsResponse(0, None, tuple(groups))
    for version in range(APIS[ApiKey.DESCRIBE_GROUPS].version_max + 1):
        assert b"".join(encode_message_parts(message, version)) == encode_message(message, version)
