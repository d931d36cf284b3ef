"""Changes through every interface are audited in the audit log, not in the metadata log."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_args

from streambus_broker.controller import state_machine
from streambus_broker.controller.commands import Command, SetPassword
from streambus_broker.controller.grants import parse_grant
from streambus_broker.controller.state import ClusterState
from streambus_broker.kafka.group.classic_requests import DirectHandler
from streambus_broker.kafka.table import SUPPORTED_APIS
from streambus_client import Producer
from streambus_protocol import (
    AlterGroupRequest,
    DeleteTopicsRequest,
    ErrorCode,
    GroupOffset,
    MetadataRequest,
)
from streambus_protocol.kafka.messages import (
    alter_client_quotas,
    alter_configs,
    alter_share_group_offsets,
    create_acls,
    delete_acls,
    delete_records,
    delete_share_group_offsets,
    describe_client_quotas,
    incremental_alter_configs,
    offset_delete,
    write_txn_markers,
)
from streambus_protocol.kafka.messages.alter_user_scram_credentials import (
    AlterUserScramCredentialsRequest,
)
from streambus_protocol.kafka.messages.delete_groups import DeleteGroupsRequest
from streambus_protocol.kafka.messages.describe_acls import DescribeAclsRequest
from streambus_protocol.kafka.messages.describe_user_scram_credentials import (
    DescribeUserScramCredentialsRequest,
)
from streambus_protocol.kafka.messages.find_coordinator import FindCoordinatorRequest
from streambus_protocol.kafka.messages.init_producer_id import InitProducerIdRequest
from tests.broker.kafka.test_kafka_logins import upsertion
from tests.broker.raw import RawClient
from tests.broker.requests.test_authorization_bypass import commit
from tests.broker.security.test_logins import keys_of
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until
from tests.transactions.raw import RawProducer, Transaction

if TYPE_CHECKING:
    from tests.security.conftest import Target

RULE = (2, "mine", 3, "User:mia", "*", 3, 3)  # mia may read the topic
RECORDS = delete_records.DeleteRecordsTopic("mine", (delete_records.DeleteRecordsPartition(0, 1),))
CHANGES: dict[str, tuple[Any, str | None]] = {
    "kafka_create_acls": (
        create_acls.CreateAclsRequest((create_acls.AclCreation(*RULE),)),
        "'acls': ['allow User:mia Read on Topic mine']",
    ),
    "kafka_describe_acls": (DescribeAclsRequest(*RULE), None),
    "kafka_delete_acls": (
        delete_acls.DeleteAclsRequest((delete_acls.DeleteAclsFilter(*RULE[:5], 1, 1),)),
        "'acls': []",
    ),
    "kafka_alter_user_scram_credentials": (
        AlterUserScramCredentialsRequest((), (upsertion("mia", "one"),)),
        "'password': True",
    ),
    "kafka_describe_user_scram_credentials": (DescribeUserScramCredentialsRequest(None), None),
    "kafka_delete_records": (
        delete_records.DeleteRecordsRequest((RECORDS,), 20_000),
        "'first_offset': 1",
    ),
    "kafka_write_txn_markers": (
        write_txn_markers.WriteTxnMarkersRequest((write_txn_markers.WritableTxnMarker(7),)),
        "'transaction': 7",
    ),
    "kafka_alter_configs": (
        alter_configs.AlterConfigsRequest(((2, "mine", (("segment.ms", "7"),)),)),
        "'segment_ms': 7",
    ),
    "kafka_incremental_alter_configs": (
        incremental_alter_configs.IncrementalAlterConfigsRequest(
            ((32, "other", (("consumer.session.timeout.ms", 0, "50000"),)),)
        ),
        "'session_timeout_ms': 50000",
    ),
    "kafka_alter_client_quotas": (
        alter_client_quotas.AlterClientQuotasRequest(
            (((("user", "mia"),), (("producer_byte_rate", 1e9, False),)),)
        ),
        "producer_byte_rate",
    ),
    "kafka_describe_client_quotas": (describe_client_quotas.DescribeClientQuotasRequest(), None),
    "kafka_delete_groups": (DeleteGroupsRequest(("g",)), "'delete': True"),
    "kafka_offset_delete": (offset_delete.OffsetDeleteRequest("g"), "'group': 'g'"),
    "kafka_alter_share_group_offsets": (
        alter_share_group_offsets.AlterShareGroupOffsetsRequest("q", (("mine", ((0, 1),)),)),
        "'group': 'q'",
    ),
    "kafka_delete_share_group_offsets": (
        delete_share_group_offsets.DeleteShareGroupOffsetsRequest("q", (("mine",),)),
        "'group': 'q'",
    ),
}
"""Each request, and a part of the state after it; None where it changes nothing."""


def test_changes_that_the_kafka_listener_makes_itself_are_audited(target: Target) -> None:
    assert target.embedded.broker is not None
    changing = {row.api for row in target.embedded.broker.pipeline.rows if row.changes}
    versions = {
        each.name: each.version_max
        for each in SUPPORTED_APIS.values()
        if issubclass(each.translation or object, DirectHandler)
        and each.translation.api in changing
    }
    assert set(versions) == set(CHANGES), "each of them has to call Pipeline.execute_change"
    with Producer(target.address, security=target.root) as producer:
        producer.send("mine", b"v")
    target.admin.create_queue("q", "mine")

    def entries() -> list[dict[str, Any]]:
        return [
            each for each in target.admin.audit_log(1000) if each["event"] in ("change", "outcome")
        ]

    with KafkaClient(target.kafka_address, target.root.context()) as client:
        for name, (request, after) in CHANGES.items():
            before = len(entries())
            client.ask(request, versions[name])
            new = entries()[before:]
            assert [each["event"] for each in new] == (["change", "outcome"] if after else []), name
            assert after is None or after in str(new[1]["after"]), name


def test_a_login_over_http_is_audited(target: Target) -> None:
    with closing(target.get("/console/", target.certificates.user("eve"))) as connection:
        assert connection.getresponse().read()
    found = [each for each in target.admin.audit_log(1000) if each.get("who") == "user eve"]
    assert (found[0]["event"], found[0]["what"]) == ("login", "http")


def test_large_requests_do_not_push_entries_out_of_the_audit_log(target: Target) -> None:
    assert target.embedded.broker is not None
    folder = Path(target.embedded.broker.node.config.data_dir, "audit")
    target.grant("manage mine*", "manage group:g")
    before = sum(each.stat().st_size for each in folder.iterdir())
    long, many = "x" * 1_000_000, [f"mine-{number:0100}" for number in range(5_000)]
    with target.raw() as client:
        assert client.call(MetadataRequest((long,))).error == ErrorCode.NOT_ALLOWED
        client.call(DeleteTopicsRequest((f"mine{long}",), 1_000, False))
        client.call(AlterGroupRequest("g", tuple(GroupOffset(e, 0, 0) for e in many), False, False))
    assert sum(each.stat().st_size for each in folder.iterdir()) - before < 50_000


def test_nonexistent_names_hide_no_deleted_topic(target: Target) -> None:
    target.admin.create_topic("mine-too")
    target.grant("manage mine*")
    names = (*(f"mine-{number}" for number in range(200)), "mine-too")
    with target.raw() as client:
        client.call(DeleteTopicsRequest(names, 30_000, False))
    change = [each for each in target.admin.audit_log(10) if each["event"] == "change"][-1]
    assert change["before"]["mine-too"]
    assert len(change["before"]) == 101


def test_refusals_by_coordinators_are_audited(target: Target) -> None:
    target.grant("write mine", "read mine", "read group:g")
    with target.kafka() as client:
        client.ask(FindCoordinatorRequest("g"), 3)
        wait_until(lambda: commit(client, "mine") == 0)
        assert commit(client, "secret")
        assert client.ask(FindCoordinatorRequest("foreign"), 3).error_code
        assert client.ask(InitProducerIdRequest("pay", 60_000), 4).error_code
    with RawClient(target.address, tls=target.root.context()) as owner, target.raw() as bob:
        theirs = RawProducer(owner).begin()
        assert not theirs.send("secret", b"theirs").error
        assert Transaction(bob, theirs.id).send("mine", b"forged").error
        assert Transaction(bob, theirs.id).end(commit=False)
        assert not theirs.end(commit=True)
    refused = {e["what"] for e in target.admin.audit_log(1000) if e["event"] == "refusal"}
    assert refused >= {
        "commit_offsets topic secret",
        "find_coordinator group foreign",
        "init_producer_id transaction pay",
        f"produce transaction {theirs.id}",
        f"end_transaction transaction {theirs.id}",
    }


def test_command_is_applied_regardless_of_known_grants() -> None:
    command = SetPassword("ann", True, keys_of("a"), b"secret")
    members = ClusterState(), ClusterState(grants={"bob": (parse_grant("manage user:*"),)})
    for state in members:
        state.adopt(state_machine.evaluate(state, 1, command))
    assert members[0].users == members[1].users != ClusterState().users
    for kind in get_args(Command):
        assert not {"caller", "principal", "who"} & set(kind.__annotations__), kind
