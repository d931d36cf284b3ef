"""An operation needs the same ACLs on every route, and a Deny of any of them stops it."""

import json
from urllib.parse import urlencode

import pytest

import streambus_protocol as p
from streambus_broker.log.transactions import TRANSACTIONAL
from streambus_client import TopicPartition
from streambus_protocol.kafka import encode_record_batch
from streambus_protocol.kafka.messages import (
    alter_client_quotas,
    alter_share_group_offsets,
    create_acls,
    create_partitions,
    create_topics,
    delete_groups,
    delete_topics,
    describe_acls,
    describe_client_quotas,
    describe_configs,
    describe_log_dirs,
    describe_share_group_offsets,
    describe_user_scram_credentials,
    elect_leaders,
    incremental_alter_configs,
    list_config_resources,
    list_offsets,
    metadata,
    offset_commit,
    offset_delete,
    offset_fetch,
)
from tests.security.secured_site import acl, running_site
from tests.support.waiting import wait_until

TOPIC, GROUP, QUEUE = "payroll", "billing", "workers"
PARTITIONS = (p.QueuePartition(TOPIC, 0),)
BATCH = p.encode_batch([b"salary"], base_timestamp_ms=1_000)
SCHEMA = json.dumps({"schema": '"string"'})
VERSIONS = f"/subjects/{TOPIC}-value/versions"
JSON = {"Content-Type": "application/json"}
OTHERS_ACL = acl("read topic other")._replace(principal="User:eve")
KAFKA_TOPIC, KAFKA_BROKER, KAFKA_GROUP = 2, 4, 32
KAFKA_DENIALS = {29, 30, 31}
NATIVE_DENIALS = {p.ErrorCode.NOT_ALLOWED, p.ErrorCode.UNKNOWN_TOPIC}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with running_site(tmp_path_factory.mktemp("routes")) as site:
        site.admin.create_topic(TOPIC, partitions=1, config={"retention_ms": -1})
        site.admin.create_queue(QUEUE, TOPIC)
        site.producer.send(TOPIC, b"salary")
        site.admin.reset_group(GROUP, {TopicPartition(TOPIC, 0): 0})
        site.permit("admin")
        assert site.http(VERSIONS, SCHEMA, JSON)[0] == 200
        yield site


# --- routes: each returns a function that tells whether bob was served ---------------------------


def error_codes(message):
    if not isinstance(message, tuple):
        return set()
    own = {getattr(message, "error", 0), getattr(message, "error_code", 0)}
    return own.union(*map(error_codes, message)) - {0}


def is_served(response, denials, shows, tolerated=0):
    codes = error_codes(response) - {tolerated}
    assert codes <= denials, response
    return not codes and shows in str(response)


def native(request, shows="", tolerated=0):
    def ask(site):
        with site.native() as client:
            response = client.call(request, p.api_of(type(request)).version_max)
        return is_served(response, NATIVE_DENIALS, shows, tolerated)

    return f"native {type(request).__name__}", ask


def kafka(request, version=0, shows="", tolerated=0):
    def ask(site):
        with site.kafka() as client:
            response = request(client) if callable(request) else client.ask(request, version)
        return is_served(response, KAFKA_DENIALS, shows, tolerated)

    return f"kafka {type(request).__name__}", ask


def http(path, shows="", body=None, headers=JSON):
    def ask(site):
        status, text = site.http(path, body, headers)
        assert status in (200, 403, 404) or "that you may see" in text, text
        return status == 200 and shows in text

    return path, ask


def form(action, name, **fields):
    """Preview a change in the console."""
    body = urlencode({"do": action, "name": name, "secret": "s", **fields})
    return http("/console/change", body=body, headers={"Cookie": "streambus_console=s"})


def read_configs(kind, name):
    m = describe_configs
    return kafka(m.DescribeConfigsRequest((m.DescribeConfigsResource(kind, name, None),)), 4)


def change_config(kind, name, key, value):
    m = incremental_alter_configs
    resource = m.AlterConfigsResource(kind, name, (m.AlterableConfig(key, 0, value),))
    return kafka(m.IncrementalAlterConfigsRequest((resource,), True))


def alter_topic(partitions, **config):
    return native(p.AlterTopicsRequest((p.TopicAlteration(TOPIC, partitions, config),), 9000, True))


def set_offset(group, offset):
    return native(p.AlterGroupRequest(group, (p.GroupOffset(TOPIC, 0, offset),), False, True))


def join(group, topic):
    return p.GroupHeartbeatRequest(
        group, "consumer", "m", 1, True, False, None, "c", None, (topic,), (), (), (), True, 0, 0
    )


# Operation: (the ACLs that Kafka needs, the routes that these ACLs open, further routes). A further
# route needs other permissions as well, or accepts another one, so only Deny is tried on it.
OPERATIONS = {
    "write": (["write topic payroll"], [
        native(p.ProduceRequest(1, 9000, (p.ProducePartition(TOPIC, 0, BATCH),))),
        kafka(lambda c: c.produce(TOPIC, encode_record_batch([b"salary"], base_timestamp_ms=1))),
        http(f"/v1/topics/{TOPIC}/records", body='{"value": "salary"}'),
        form("write", TOPIC, value="salary"),
        http(VERSIONS, body=SCHEMA),
        native(p.SchemasRequest("POST", VERSIONS, SCHEMA.encode()), "status=200"),
    ], [native(p.ImportRequest(TOPIC, b"", 0, -1, -1, -1, -1, b"", 9000))]),
    "read": (["read topic payroll"], [
        native(p.FetchRequest(0, 1, 9999, (p.FetchPartition(TOPIC, 0, 0, -1, 9999),)), "salary"),
        native(p.LinkTopicsRequest(("*",)), TOPIC),
        kafka(lambda client: client.fetch(TOPIC)),
        http(f"/v1/topics/{TOPIC}/records?offset=0", "salary"),
        http(f"/console/topic?name={TOPIC}", "salary"),
        http(f"/console/value?name={TOPIC}&at=0-0", "salary"),
        http(f"/console/export?name={TOPIC}&format=jsonl", "salary"),
    ], [native(join("by-name", TOPIC)), native(join("by-pattern", "pay*"))]),
    "describe a topic": (["describe topic payroll"], [
        native(p.MetadataRequest(None), TOPIC),
        native(p.ListOffsetsRequest((p.OffsetQuery(TOPIC, 0, -1),))),
        native(p.SchemasRequest("GET", VERSIONS, b""), "status=200"),
        kafka(metadata.MetadataRequest(None), 9, TOPIC),
        kafka(list_offsets.ListOffsetsRequest(-1, 0, (list_offsets.ListOffsetsTopic(
            TOPIC, (list_offsets.ListOffsetsPartition(0, -1, -1),)),)), 5),
        http(VERSIONS), http("/subjects", TOPIC), http("/schemas/ids/1"),
        http("/console/", TOPIC), http("/console/schemas", TOPIC),
    ], [native(p.ReplicaDigestRequest(TOPIC, 0, 0, 1, 9999))]),
    "monitor a topic": (["describe cluster", "describe topic payroll"], [
        native(p.BrokerStatusRequest(True), TOPIC),
        http("/metrics/kafka", TOPIC), http("/metrics/detail", TOPIC),
        http("/console/broker?id=1", TOPIC),
    ], []),
    "read a topic's settings": (["describe_configs topic payroll"], [
        read_configs(KAFKA_TOPIC, TOPIC),
    ], [
        native(p.DescribeTopicsRequest((TOPIC,))), native(p.LinkTopicsRequest(("*",)), "retention"),
        http(f"/console/settings?name={TOPIC}"),
    ]),
    "change a topic's settings": (["alter_configs topic payroll"], [
        alter_topic(-1, retention_ms="99999999999"),
        change_config(KAFKA_TOPIC, TOPIC, "retention.ms", "99999999999"),
        form("alter-topic", TOPIC, settings="retention_ms=99999999999"),
    ], [alter_topic(2, retention_ms="99999999999")]),
    "add partitions": (["alter topic payroll"], [
        alter_topic(2), form("alter-topic", TOPIC, partitions=2),
        kafka(create_partitions.CreatePartitionsRequest(
            (create_partitions.CreatePartitionsTopic(TOPIC, 2, None),), 9000, True)),
    ], [alter_topic(2, retention_ms="99999999999")]),
    "create a topic": (["create topic new"], [
        native(p.CreateTopicsRequest((p.NewTopic("new", 1, 1, {}),), 9000, True)),
        kafka(create_topics.CreateTopicsRequest(
            (create_topics.CreatableTopic("new", 1, 1),), 9000, True), 4),
        form("create-topic", "new"),
    ], []),
    "delete a topic": (["delete topic *"], [
        native(p.DeleteTopicsRequest((TOPIC,), 9000, True)), form("delete-topic", TOPIC),
        kafka(delete_topics.DeleteTopicsRequest((), ("missing",), 9000), 4, tolerated=3),
    ], []),
    "read offsets": (["describe group billing", "describe topic payroll"], [
        native(p.DescribeGroupsRequest((GROUP,), True), TOPIC),
        kafka(offset_fetch.OffsetFetchRequest(GROUP, None), 5, TOPIC),
        http(f"/console/group?name={GROUP}", TOPIC),
    ], [http("/metrics/kafka", f'offset{{consumergroup="{GROUP}"')]),
    "set offsets": (["read group billing", "read topic payroll"], [
        set_offset(GROUP, 0), form("reset-group", GROUP, topic=TOPIC, to="start"),
        kafka(offset_commit.OffsetCommitRequest(GROUP, topics=(
            offset_commit.OffsetCommitRequestTopic(
                TOPIC, partitions=(offset_commit.OffsetCommitRequestPartition(0, 0),)),)), 7),
    ], []),
    "delete offsets": (["delete group billing", "read topic payroll"], [
        set_offset(GROUP, -1),
        kafka(offset_delete.OffsetDeleteRequest(GROUP, (offset_delete.OffsetDeleteRequestTopic(
            TOPIC, (offset_delete.OffsetDeleteRequestPartition(9),)),)), tolerated=3),
    ], []),
    "delete a group": (["delete group *"], [
        native(p.AlterGroupRequest(GROUP, (), True, True)), form("delete-group", GROUP),
        kafka(delete_groups.DeleteGroupsRequest(("missing",)), tolerated=69),
    ], []),
    "describe a queue": (["describe group workers", "describe topic payroll"], [
        native(p.DescribeQueueRequest(QUEUE, PARTITIONS)),
        kafka(describe_share_group_offsets.DescribeShareGroupOffsetsRequest((
            describe_share_group_offsets.DescribeShareGroupOffsetsRequestGroup(QUEUE, None),
        )), 0, TOPIC),
        http(f"/console/group?name={QUEUE}", TOPIC),
    ], [http("/metrics/kafka", f'{{group="{QUEUE}"')]),
    "rewind a queue": (["read group workers", "read topic payroll"], [
        set_offset(QUEUE, 0),
        kafka(alter_share_group_offsets.AlterShareGroupOffsetsRequest(QUEUE, (
            alter_share_group_offsets.AlterShareGroupOffsetsRequestTopic(TOPIC, (
                alter_share_group_offsets.AlterShareGroupOffsetsRequestPartition(0, 0),)),))),
    ], [native(p.RedriveQueueRequest(QUEUE, PARTITIONS, True)), form("redrive-group", QUEUE)]),
    "read a group's settings": (["describe_configs group workers"], [
        native(p.AlterSettingsRequest("group", QUEUE, {}, False), "attempts_max"),
        read_configs(KAFKA_GROUP, QUEUE),
    ], [
        native(p.DescribeQueueRequest(QUEUE, PARTITIONS), "attempts_max"),
        native(p.AlterSettingsRequest("group", QUEUE, {"order": "key"}, True), "attempts_max"),
        native(p.LinkGroupsRequest((p.coordination_partition(QUEUE),), ("*",), ("*",)), "settings"),
        http(f"/console/group?name={QUEUE}", "attempts_max"),
    ]),
    "change a group's settings": (["alter_configs group workers"], [
        native(p.AlterSettingsRequest("group", QUEUE, {"order": "key"}, True)),
        change_config(KAFKA_GROUP, QUEUE, "share.auto.offset.reset", "latest"),
    ], []),
    "describe the cluster": (["describe cluster"], [
        native(p.DescribeClusterRequest()), native(p.AlterAclsRequest((), ())),
        native(p.AlterUserRequest("list", "", ())),
        kafka(describe_log_dirs.DescribeLogDirsRequest(None), 3),
        kafka(describe_acls.DescribeAclsRequest(1, None, 1, None, None, 1, 1), 1),
        kafka(describe_user_scram_credentials.DescribeUserScramCredentialsRequest(None)),
        http("/metrics"), http("/health"), http("/console/broker?id=1"),
    ], [
        native(p.AlterAclsRequest((OTHERS_ACL,), ()), "eve"),
        native(p.AlterGrantsRequest("bob", (), ())),
        native(p.ReadAuditRequest(0, 999)), http("/console/audit"),
    ]),
    "alter the cluster": (["alter cluster"], [
        native(p.AlterAclsRequest((OTHERS_ACL,), ())), native(p.RebalanceRequest(True, True)),
        kafka(create_acls.CreateAclsRequest((create_acls.AclCreation(*OTHERS_ACL),)), 1),
        kafka(elect_leaders.ElectLeadersRequest(0, None, 9000), 1),
    ], [native(p.AlterGrantsRequest("eve", ("monitor",), ()))]),
    "read the cluster's settings": (["describe_configs cluster"], [
        native(p.AlterSettingsRequest("broker", "1", {}, False), "throttle"),
        native(p.AlterClientQuotasRequest(())), read_configs(KAFKA_BROKER, "1"),
        kafka(describe_client_quotas.DescribeClientQuotasRequest((), False)),
    ], [
        native(p.AlterClusterRequest({})), native(p.AlterQuotaRequest("", {})),
        kafka(list_config_resources.ListConfigResourcesRequest(()), 1),
        http("/console/broker?id=1", "kafka_listen"),
    ]),
    "change the cluster's settings": (["alter_configs cluster"], [
        native(p.AlterClusterRequest({"finalize_upgrade_after_ms": "-1"})),
        native(p.AlterClientQuotasRequest(
            (p.ClientQuota({"user": "eve"}, {"producer_byte_rate": None}),))),
        change_config(KAFKA_BROKER, "", "log.retention.ms", "99999999999"),
        kafka(alter_client_quotas.AlterClientQuotasRequest((alter_client_quotas.RequestEntryData(
            (alter_client_quotas.EntityData("user", "eve"),),
            (alter_client_quotas.OpData("producer_byte_rate", 0.0, True),)),), True)),
    ], []),
}  # fmt: skip


def served(site, routes):
    return [name for name, ask in routes if ask(site)]


@pytest.mark.parametrize("operation", OPERATIONS)
def test_every_route_needs_exactly_kafkas_acls(site, operation):
    needed, routes, _ = OPERATIONS[operation]
    site.permit(allow=needed)
    assert served(site, routes) == [name for name, _ in routes]
    for missing in needed:
        verb, resource = missing.split(" ", 1)
        weaker = [] if verb == "describe" else [f"describe {resource}"]
        site.permit(allow=[*{*needed} - {missing}, *weaker])
        assert served(site, routes) == [], missing


@pytest.mark.parametrize("operation", OPERATIONS)
def test_deny_overrides_the_admin_grant_on_every_route(site, operation):
    needed, routes, further = OPERATIONS[operation]
    site.permit("admin")
    assert served(site, routes + further) == [name for name, _ in routes + further]
    for denied in (*needed, *(f"all {each.split(' ', 1)[1]}" for each in needed)):
        site.permit("admin", deny=[denied])
        assert served(site, routes + further) == [], denied


def test_grants_reset_a_group_without_read_on_its_topic(site):
    site.permit("manage group:*", "monitor", deny=["all topic other"])
    routes = [set_offset(GROUP, 0), *OPERATIONS["rewind a queue"][2]]
    assert served(site, routes) == [name for name, _ in routes]


def test_member_cannot_commit_after_a_deny(site):
    site.permit("admin")
    request, claims = join("members", TOPIC), []
    with site.native() as client:

        def gain():
            nonlocal request
            claims.extend(client.call(request).gained)
            request = request._replace(joining=False, sequence=request.sequence + 1)
            return claims

        wait_until(gain)
        offsets = (p.ClaimOffset(claims[0].epoch, 1, -1, (), False),)
        commit = p.CommitOffsetsRequest("members", "m", offsets)
        producer_id = client.call(p.InitProducerIdRequest(-1, -1)).producer_id
        transaction = p.transaction_id(producer_id, 0, p.coordination_partition("members"))
        end = p.EndTransactionRequest(transaction, True, False, "members", "m", offsets)
        site.permit("admin", deny=["read topic payroll"])
        assert client.call(commit).error == client.call(end).error == p.ErrorCode.NOT_ALLOWED
        site.permit("admin")
        assert not error_codes((client.call(commit), client.call(end)))


def test_transactions_do_not_name_a_hidden_topic(site):
    routes = [native(p.DescribeTransactionsRequest(None), TOPIC)]
    site.permit("admin")
    with site.native() as client:
        producer_id = client.call(p.InitProducerIdRequest(-1, -1)).producer_id
        transaction = p.transaction_id(producer_id, 0, 0)
        stamp = p.ProducerStamp(transaction, 0, 0)
        batch = p.encode_batch([b"v"], base_timestamp_ms=1, flags=TRANSACTIONAL, producer=stamp)
        assert not client.produce_batch(TOPIC, batch, acks=p.ACKS_ALL).error
    assert served(site, routes)
    site.permit("monitor", deny=["all topic payroll"])
    assert not served(site, routes)
    site.admin.abort_transaction(transaction)


@pytest.mark.parametrize("key", ["flush_ms", "retention_ms"])
@pytest.mark.parametrize("grant", ["operate", "monitor", "manage *"])
def test_a_topic_default_needs_operate_on_every_route(site, key, grant):
    change = {f"default_{key}": None}
    routes = [
        native(p.AlterClusterRequest(change)),
        native(p.AlterSettingsRequest("broker", "", change, False)),
        change_config(KAFKA_BROKER, "", "log.flush.interval.ms", "5"),
    ]
    site.permit(grant)
    assert [ask(site) for _, ask in routes] == [grant == "operate"] * len(routes)
