"""The comparison detects differences, and the sequences cover the served APIs. Needs no Kafka."""

from __future__ import annotations

from pathlib import Path

import pytest

from streambus_broker.kafka.table import SUPPORTED_APIS
from streambus_protocol import kafka
from streambus_protocol.kafka.messages.metadata import MetadataResponse
from tests.kafka.differential.allowed import allowance
from tests.kafka.differential.comparison import Call, compare, normalize
from tests.kafka.differential.session import build

FIRST, SECOND = {"name": "a", "partitions": [{"leader_epoch": 0}]}, {"name": "b"}


def call(*topics) -> Call:
    response = build(MetadataResponse, 12, {"topics": topics})
    return Call("Metadata", 12, "admin", {}, normalize(response, {}))


@pytest.mark.parametrize(
    ("topics", "paths"),
    [
        ((SECOND, FIRST), []),
        ((FIRST,), ["[b]"]),
        ((FIRST, SECOND, SECOND), ["[b+]"]),
        ((FIRST, SECOND | {"is_internal": True}), ["[b].is_internal"]),
        (({"name": "a", "error_code": 3}, SECOND), ["[a].error_code"]),
        ((FIRST | {"partitions": [{"leader_epoch": 7}]}, SECOND), []),
        ((FIRST | {"partitions": [{}]}, SECOND), ["[a].partitions[0].leader_epoch"]),
    ],
)
def test_only_undocumented_differences_are_reported(topics, paths) -> None:
    found = [each for each in compare(call(FIRST, SECOND), call(*topics)) if not allowance(each)]
    assert [each.path.removeprefix("Metadata.topics") for each in found] == paths


def test_each_served_api_has_a_step() -> None:
    modules = (path for path in Path(__file__).parent.glob("*.py") if "test_" not in path.name)
    steps = "".join(path.read_text(encoding="utf-8") for path in modules)
    served = {kafka.APIS[key].name for key in SUPPORTED_APIS}
    tested_with_tools = {"DescribeQuorum", "SaslAuthenticate", "WriteTxnMarkers"}
    assert {name for name in served if f'"{name}"' not in steps} <= tested_with_tools
