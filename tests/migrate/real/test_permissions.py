"""A Kafka with quotas, ACLs and a least-privilege login migrates by the guide's own commands."""

from __future__ import annotations

import os
import re
import shlex
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from streambus_broker.controller import acls as a
from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.kafka.acls import Filter
from streambus_client import Admin
from streambus_protocol import kafka
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages import (
    alter_client_quotas,
    create_partitions,
    create_topics,
    delete_groups,
    delete_records,
    delete_topics,
    describe_acls,
    describe_client_quotas,
    describe_groups,
    fetch,
    find_coordinator,
    incremental_alter_configs,
    init_producer_id,
    offset_commit,
    sasl_authenticate,
    sasl_handshake,
)
from tests.broker.conftest import config_for
from tests.broker.kafka.test_kafka_acls import AclClient, descriptions, listings
from tests.broker.kafka.test_kafka_grants import codes_of
from tests.broker.kafka.test_kafka_quotas import QuotaClient
from tests.broker.secured import Certificates
from tests.migrate.cluster import run
from tests.migrate.drill.guide import commands
from tests.support.kafka import KafkaBroker
from tests.support.ports import free_ports
from tests.support.teams import log_in, migration_grants
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(900)

PASSWORD = "a-long-password"
USERS = ("mover", "a@example.com", "CN=app,O=Shop", "system:serviceaccount:x:y", "ops", "nobody")
_, READER, WRITER, REMOTE, OPERATOR, _ = USERS
TOPICS = ("logs", "orders", "orders.secret")
OFFSETS = a.OFFSETS_TOPIC
_SETTINGS = """
listeners=PLAINTEXT://127.0.0.1:{{port}},CONTROLLER://127.0.0.1:{{controller}},USERS://{address}
advertised.listeners=PLAINTEXT://127.0.0.1:{{port}},USERS://{address}
listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,USERS:SASL_PLAINTEXT
sasl.enabled.mechanisms=PLAIN
listener.name.users.plain.sasl.jaas.config=\\
  org.apache.kafka.common.security.plain.PlainLoginModule required {logins};
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
super.users=User:ANONYMOUS
quota.window.num=3
"""
_LOGIN = f"""
security.protocol=SASL_PLAINTEXT
sasl.mechanism=PLAIN
sasl.jaas.config=PlainLoginModule required username=mover password={PASSWORD};
"""
QUOTAS = (
    ({"user": "mover"}, {"consumer_byte_rate": 200_000}),
    ({"user": None}, {"producer_byte_rate": 10**8, "request_percentage": 250.5}),
    ({"user": WRITER, "client-id": None}, {"controller_mutation_rate": 50}),
    ({"client-id": "batch"}, {"consumer_byte_rate": 1024}),
    ({"ip": "127.0.0.2"}, {"connection_creation_rate": 5}),
)


def acl(user, operation, name, kind=a.TOPIC, *, host="*", permission=a.ALLOW):
    pattern = a.PREFIXED if name.endswith("…") else a.LITERAL
    return a.Acl(kind, name.rstrip("…"), pattern, f"User:{user}", host, operation, permission)


ACLS = (
    acl("*", a.DESCRIBE, "orders…"),
    acl("*", a.WRITE, "orders.secret", permission=a.DENY),
    acl(READER, a.READ, "*"),
    acl(READER, a.ALL, "orders.secret", permission=a.DENY),
    acl(READER, a.READ, "bill…", a.GROUP),
    acl(WRITER, a.ALL, "orders…"),
    acl(WRITER, a.ALTER_CONFIGS, "orders", permission=a.DENY),
    acl(WRITER, a.WRITE, "pay…", a.TRANSACTION),
    acl(REMOTE, a.ALL, "logs", host="127.0.0.1"),
    acl(REMOTE, a.READ, "logs", host="127.0.0.1", permission=a.DENY),
    acl(REMOTE, a.WRITE, "logs", host="127.0.0.2", permission=a.DENY),
    acl(REMOTE, a.READ, "orders", host="127.0.0.2"),
    acl(OPERATOR, a.ALL, a.CLUSTER_NAME, a.CLUSTER),
    # The guide says that ClusterAction, the permission for replication, does not carry over.
    acl(OPERATOR, a.CLUSTER_ACTION, a.CLUSTER_NAME, a.CLUSTER, permission=a.DENY),
    acl(OPERATOR, a.CREATE, "orders…", permission=a.DENY),
    acl(OPERATOR, a.DELETE, "*", a.GROUP),
    acl(OPERATOR, a.DESCRIBE, OFFSETS),
    acl(REMOTE, a.ALL, "__…"),
    acl(REMOTE, a.DESCRIBE, OFFSETS, permission=a.DENY),
    acl(REMOTE, a.READ, "billing", a.GROUP),
)


class Client(AclClient):
    alter = QuotaClient.alter

    def quotas(self):
        found = self.ask(describe_client_quotas.DescribeClientQuotasRequest(), 1)
        return {frozenset(each.entity): dict(each.values) for each in found.entries}

    def commit(self, group, topic):
        partition = offset_commit.OffsetCommitRequestPartition(0, 1)
        offsets = offset_commit.OffsetCommitRequestTopic(topic, partitions=(partition,))
        return self.ask(offset_commit.OffsetCommitRequest(group, topics=(offsets,)), 8)

    def read(self, topic):
        """Fetch one batch. Kafka answers a throttled fetch without any topic."""
        wanted = fetch.FetchTopic(topic, partitions=(fetch.FetchPartition(partition_max_bytes=1),))
        while not (response := self.ask(fetch.FetchRequest(topics=(wanted,)), 12)).responses:
            assert response.throttle_time_ms > 0
        return response.responses[0].partitions[0]

    def write(self, topic, value=b"v"):
        now_ms = int(time.time() * 1000)
        return self.produce(topic, kafka.encode_record_batch([value], base_timestamp_ms=now_ms))


def acls_of_the_guide():
    operations = {name: number for number, name in a.OPERATION_NAMES.items()}
    for line in commands("Prepare")[:-2]:  # the last two are for dual-write and rollback
        named = line.replace("--cluster", f"--cluster {a.CLUSTER_NAME}").replace("'", "")
        for kind, name in re.findall(r"--(topic|group|cluster) (\S+)", named):
            for operation in re.findall(r"--operation (\w+)", line):
                yield acl("mover", operations[operation], name, getattr(a, kind.upper()))


@contextmanager
def logged_in(address, user):
    with Client(address) as client:
        client.ask(sasl_handshake.SaslHandshakeRequest("PLAIN"), 1)
        login = sasl_authenticate.SaslAuthenticateRequest(f"\0{user}\0{PASSWORD}".encode())
        assert client.ask(login, 2).error_code == 0
        yield client


def topic_attempts(client, topic):
    ask, configs = client.ask, incremental_alter_configs
    yield "read", client.read(topic)
    yield "write", client.write(topic)
    yield "commit", client.commit("billing", topic)
    yield from descriptions(client, topic)
    change = configs.AlterConfigsResource(2, topic, (configs.AlterableConfig("retention.ms", 1),))
    yield "alter configs", ask(configs.IncrementalAlterConfigsRequest((change,), True), 1)
    grown = create_partitions.CreatePartitionsTopic(topic, 2, None)
    yield "alter", ask(create_partitions.CreatePartitionsRequest((grown,), 30_000, True), 3)
    new = create_topics.CreatableTopic(f"{topic}.new", 1, 1)
    yield "create", ask(create_topics.CreateTopicsRequest((new,), 30_000, True), 7)
    cut = delete_records.DeleteRecordsTopic(topic, (delete_records.DeleteRecordsPartition(0, 0),))
    yield "delete records", ask(delete_records.DeleteRecordsRequest((cut,), 30_000), 2)


def attempts(client, spare_topic):
    for topic in (*TOPICS, OFFSETS):
        for action, response in topic_attempts(client, topic):
            yield f"{action} {topic}", response
    quota = alter_client_quotas.RequestEntryData((alter_client_quotas.EntityData("user", "x"),))
    for request, version in (
        (delete_topics.DeleteTopicsRequest(topic_names=(spare_topic,), timeout_ms=30_000), 5),
        (find_coordinator.FindCoordinatorRequest("billing"), 3),
        (describe_groups.DescribeGroupsRequest(("billing",)), 5),
        (delete_groups.DeleteGroupsRequest(("billing-old",)), 2),
        (init_producer_id.InitProducerIdRequest("payments", 30_000), 4),
        (describe_acls.DescribeAclsRequest(*Filter()), 3),
        (describe_client_quotas.DescribeClientQuotasRequest(), 1),
        (alter_client_quotas.AlterClientQuotasRequest((quota,), True), 1),
    ):
        yield type(request).__name__, client.ask(request, version)


def permissions(address, root):
    """Try everything as each user; return the (user, action) pairs that are authorized."""
    denials = {each for each in KafkaErrorCode if each.name.endswith("AUTHORIZATION_FAILED")}
    allowed = set()
    for number, user in enumerate(USERS):
        root.create(f"orders.spare{number}")
        with logged_in(address, user) as client:
            for action, response in attempts(client, f"orders.spare{number}"):
                if not codes_of(response) & denials:
                    allowed.add((user, action))
            for api, names in listings(client):
                allowed |= {(user, f"{api} lists {each}") for each in names & {*TOPICS, OFFSETS}}
    return allowed


def fill_kafka(root):
    for topic in TOPICS:
        root.create(topic)
    for _ in range(20):  # more than the mover's quota allows at once
        assert root.write("orders", os.urandom(30_000)).error_code == 0
    root.ask(find_coordinator.FindCoordinatorRequest("billing"), 3)
    wait_until(lambda: not any(codes_of(root.commit("billing", "orders"))))
    assert root.add(*ACLS, *acls_of_the_guide()) == 0
    assert not any(root.alter(entity, **limits) for entity, limits in QUOTAS)
    wait_until(lambda: len(root.quotas()) == len(QUOTAS))


def follow_the_guide(source, target, admin, certificates, monkeypatch):
    """Run the guide's commands up to the cutover; return the output of each."""
    steps = "\n".join(commands("Copy", "ACLs, quotas and users", "Verify", "Cutover"))
    steps = steps.replace("kafka:9092", f"{source} --topic logs --topic orders")
    Path("kafka.properties").write_text(_LOGIN)
    said, users = {}, {each: certificates.user(each) for each in ("admin", "team")}
    admin.alter_grants("team", add=(grants := migration_grants(["logs", "orders"], ["billing"])))
    for line in re.findall(r"streambus migrate (.*)", steps.replace("streambus:9092", target)):
        command = shlex.split(line)
        log_in(monkeypatch, users["admin" if command[0] in ("acls", "users") else "team"])
        if command[0] == "users":
            assert f"streambus user add {READER}" in run(*command, code=7)
            for user in USERS:
                admin.add_user(user, PASSWORD)
        said[command[0]] = run(*command)
    admin.alter_grants("team", remove=grants)  # Kafka's clients would list them as ACLs
    return said


def test_each_user_has_the_same_permissions_after_the_migration(version, tmp_path, monkeypatch):
    [port], certificates = free_ports(1), Certificates(tmp_path)
    source, profile = f"127.0.0.1:{port}", certificates.user("admin")
    logins = " ".join(f'"user_{user}"="{PASSWORD}"' for user in USERS)
    listener = {"kafka_listen": "127.0.0.1:0", "kafka_sasl_plaintext": True}
    config = config_for(tmp_path / "target", security=certificates.broker(1), **listener)
    monkeypatch.chdir(tmp_path)
    with (
        KafkaBroker(tmp_path, _SETTINGS.format(address=source, logins=logins), version) as old,
        EmbeddedBroker(config) as new,
        Client(old.address) as old_root,
        Admin(new.address, security=profile) as admin,
    ):
        fill_kafka(old_root)
        said = follow_the_guide(source, new.address, admin, certificates, monkeypatch)
        assert "orders: 20 records are the same" in said["cutover"]
        assert "group billing moved" in said["cutover"]
        with Client(new.kafka_address, profile.context()) as new_root:
            assert new_root.listed() == old_root.listed()
            assert new_root.quotas() == old_root.quotas()
            new_root.create("orders.secret")
            before = permissions(source, old_root)
            assert permissions(new.kafka_address, new_root) == before
        assert "Kafka sets super.users" in said["acls"]
    assert {(READER, "read orders"), (REMOTE, "write logs")} <= before
    assert before.isdisjoint({(READER, "read orders.secret"), ("mover", "write orders")})
    listing = {user for user, action in before if action == f"Metadata lists {OFFSETS}"}
    assert listing - {"mover"} == {READER, OPERATOR}
