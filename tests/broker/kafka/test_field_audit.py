"""Every field of every served Kafka message is used by its handler, or is listed with a reason.

The fields come from the declarations that are generated from Kafka's schemas. So a new API, version
or field fails here until it is handled. The check reads the handlers' source: it finds a forgotten
field, not a wrong value. The differential test compares the values with Kafka's.
"""

from __future__ import annotations

import ast
import re
import sys
import typing
from functools import cache
from pathlib import Path

import pytest

from streambus_broker.kafka import table
from streambus_protocol import kafka

EXCEPTIONS = {
    "read or written by the API's own codec": """
        ProduceRequest.transactional_id ProduceRequest.topic_data ProduceRequest.name
        ProduceRequest.topic_id ProduceRequest.partition_data ProduceRequest.records
        ProduceResponse.log_append_time_ms ProduceResponse.log_start_offset
        FetchRequest.session_id FetchResponse.session_id""",
    "read by position, or by the connection": """
        CreateAclsRequest.resource_type CreateAclsRequest.resource_name CreateAclsRequest.host
        CreateAclsRequest.resource_pattern_type CreateAclsRequest.principal
        DescribeClientQuotasRequest.entity_type DescribeClientQuotasRequest.match_type
        DescribeClientQuotasRequest.match AlterClientQuotasRequest.entity_type
        AlterClientQuotasRequest.entity_name IncrementalAlterConfigsRequest.config_operation
        DescribeProducersRequest.partition_indexes AlterReplicaLogDirsRequest.path
        SaslHandshakeRequest.mechanism""",
    "only for Kafka's brokers, whose fetches are refused": """
        FetchRequest.cluster_id FetchRequest.replica_epoch FetchRequest.replica_directory_id
        FetchRequest.log_start_offset FetchResponse.snapshot_id FetchResponse.end_offset
        FetchResponse.epoch""",
    "every caller is a consumer; some leave the field at 0": """
        ListOffsetsRequest.replica_id OffsetForLeaderEpochRequest.replica_id""",
    "the current coordinator writes the marker": "WriteTxnMarkersRequest.coordinator_epoch",
    "aborted records are left out, so no aborted transaction is listed": """
        FetchResponse.producer_id FetchResponse.first_offset""",
    "the response waits for no other broker": """
        ListOffsetsRequest.timeout_ms ListPartitionReassignmentsRequest.timeout_ms""",
    "the metadata quorum's own timeout applies": """
        ElectLeadersRequest.timeout_ms AlterPartitionReassignmentsRequest.timeout_ms""",
    "Kafka uses it only to label metrics": """
        ApiVersionsRequest.client_software_name ApiVersionsRequest.client_software_version""",
    "the record limit is always strict, and records are not locked in batches": """
        ShareFetchRequest.share_acquire_mode ShareFetchRequest.batch_size""",
    "the default is always right": """
        MetadataResponse.error_code DescribeClusterResponse.endpoint_type
        DescribeLogDirsResponse.is_future_key CreateTopicsResponse.is_sensitive
        ApiVersionsResponse.throttle_time_ms ApiVersionsResponse.zk_migration_ready""",
    "the default means unknown": """
        DescribeQuorumResponse.replica_directory_id DescribeQuorumResponse.last_fetch_timestamp
        DescribeQuorumResponse.last_caught_up_timestamp""",
}
"""For each reason, the fields that no handler reads or sets by name."""
LISTED = {field for fields in EXCEPTIONS.values() for field in fields.split()}
SERVED = {
    kafka.APIS[key].name: (kafka.APIS[key], range(first, last + 1))
    for key, first, last in table.api_versions_response(0)[0].api_keys
}


def fields_of(structure, versions):
    """Yield each structure of a message with each of its fields that these versions have."""
    for name, hint in typing.get_type_hints(structure, include_extras=True).items():
        notes = [each for each in getattr(hint, "__metadata__", ()) if isinstance(each, str)]
        span = re.match(r"(\d+)[-+](\d*)", notes[-1] if notes else "")
        if span and not any(int(span[1]) <= each <= int(span[2] or each) for each in versions):
            continue
        yield structure, name
        inner = hint
        while typing.get_args(inner):
            inner = typing.get_args(inner)[0]
        if hasattr(inner, "_fields"):
            yield from fields_of(inner, versions)


@cache
def nodes_of(path):
    return list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))


def source_of(api):
    """The syntax nodes of an API's handler, and of the modules that import its messages."""
    module, spec = api.request.__module__, table.SUPPORTED_APIS.get(api.key)
    bases = spec.translation.__mro__[:-1] if spec and spec.translation else ()
    paths = {Path(sys.modules[each.__module__].__file__) for each in bases}
    for path in Path(table.__file__).parent.rglob("*.py"):
        if module in imports_of(path):
            paths.add(path)
    return [node for path in paths for node in nodes_of(path)]


@cache
def imports_of(path):
    found = [each for each in nodes_of(path) if isinstance(each, ast.ImportFrom)]
    return {
        name
        for each in found
        for one in each.names
        for name in (each.module, f"{each.module}.{one.name}")
    }


def name_of(node):
    return getattr(node, "attr", None) or getattr(node, "id", None)


def fields_set(structure, nodes):
    """The fields of a structure for which some call passes a value."""
    names = {structure.__name__}
    for each in nodes:
        if isinstance(each, ast.Assign) and name_of(each.value) == structure.__name__:
            names.add(name_of(each.targets[0]))
        elif isinstance(each, ast.AnnAssign) and name_of(each.value) == structure.__name__:
            names.add(name_of(each.target))
        elif isinstance(each, ast.alias) and each.name == structure.__name__ and each.asname:
            names.add(each.asname)
    found = set()
    for each in nodes:
        if name_of(each) == "_make" and name_of(each.value) in names:
            return set(structure._fields)
        if isinstance(each, ast.Call) and name_of(each.func) in {*names, "_replace"}:
            if any(isinstance(one, ast.Starred) for one in each.args):
                return set(structure._fields)
            found.update(structure._fields[: len(each.args)], (one.arg for one in each.keywords))
    return found


@pytest.mark.parametrize("name", SERVED)
def test_every_field_is_handled(name):
    api, versions = SERVED[name]
    nodes = source_of(api)
    read = {each.attr for each in nodes if isinstance(each, ast.Attribute)}
    requested, answered = (list(fields_of(each, versions)) for each in (api.request, api.response))
    written = {each: fields_set(each, nodes) for each in dict(answered)}
    unused = {f"{name}Request.{field}" for _, field in requested if field not in read}
    unused |= {f"{name}Response.{field}" for each, field in answered if field not in written[each]}
    assert not unused - LISTED, " ".join(sorted(unused - LISTED))


def test_every_exception_is_a_served_field():
    served = {
        f"{message.__name__}.{field}"
        for api, versions in SERVED.values()
        for message in (api.request, api.response)
        for _, field in fields_of(message, versions)
    }
    assert not LISTED - served
