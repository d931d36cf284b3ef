"""Permissions, audit entries and quotas of queues. The table of grants is in test_grants.py."""

import asyncio

import pytest

from streambus_broker.controller import acls
from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.http.local_connection import LocalConnection
from streambus_broker.security.principal import USER, Principal
from streambus_client import Admin, Producer
from streambus_protocol import (
    Acknowledgement,
    AclBinding,
    AlterSettingsRequest,
    ClientQuota,
    CreateQueueRequest,
    DescribeQueueRequest,
    ErrorCode,
    ListJobsRequest,
    QueueAcknowledgeRequest,
    QueueFetchRequest,
    QueueFetchResponse,
    QueueOwner,
    QueuePartition,
    ReadQueueStateRequest,
    RedriveQueueRequest,
    ReserveMemberRequest,
    WriteDeadLettersRequest,
    WriteQueueStateRequest,
)
from streambus_protocol.kafka import KafkaErrorCode
from tests.broker.conftest import config_for
from tests.broker.kafka import test_kafka_topic_settings as kafka
from tests.broker.raw import RawClient
from tests.broker.secured import Certificates
from tests.broker.security.test_grants import Secured
from tests.queues.raw import ask, simulated
from tests.support.kafka_client import KafkaClient

JOBS = (QueuePartition("jobs", 0),)
FETCH = QueueFetchRequest("q", "m", JOBS, 2000, 1 << 20, 0)
ACK = QueueAcknowledgeRequest("q", "m", (Acknowledgement("jobs", 0, 0, 1, 1, 0, -1, None),), False)
CREATE, REDRIVE = CreateQueueRequest("q", "queue", ("jobs",)), RedriveQueueRequest("q", JOBS, False)
WORKER = ("read group:q", "read jobs")


@pytest.fixture
def site(tmp_path):
    certificates = Certificates(tmp_path)
    config = config_for(
        tmp_path / "data", security=certificates.broker(1), kafka_listen="127.0.0.1:0"
    )
    with EmbeddedBroker(config) as broker:
        found = Secured(broker, certificates.user("admin"), certificates.user("bob"))
        with (
            found.admin,
            Producer(found.address, security=found.root) as found.producer,
            RawClient(found.address, tls=found.bob.context()) as found.client,
        ):
            found.admin.create_queue("q", "jobs", delay_ms_max=1000)
            yield found


def is_refused(site, request):
    code = getattr(site.client.call(request), "error", 0)
    assert code in (0, ErrorCode.NOT_ALLOWED, ErrorCode.UNKNOWN_TOPIC)
    return bool(code)


def acl(name, operation, permission=acls.ALLOW):
    kind = acls.GROUP if name == "q" else acls.TOPIC
    return AclBinding(kind, name, acls.LITERAL, "User:bob", "*", operation, permission)


def change(group="q", **changes):
    return AlterSettingsRequest("group", group, changes, False)


def test_each_api_needs_all_its_acls(site):
    reading = [acl("q", acls.READ), acl("jobs", acls.READ)]
    managing = [acl("q", acls.READ), acl("q", acls.DELETE), acl("jobs", acls.DESCRIBE)]
    for request, needed in (
        (FETCH, reading),
        (ACK, reading),
        (ListJobsRequest("q", "jobs", 0, "dead", 0, 1), reading),
        (CREATE, managing),
        (REDRIVE, [*reading, acl("q", acls.DELETE)]),
        (DescribeQueueRequest("q", JOBS), [acl("q", acls.DESCRIBE), acl("jobs", acls.DESCRIBE)]),
        (
            change(dead_letter_topic="dead"),
            [acl("q", acls.ALTER_CONFIGS), acl("dead", acls.WRITE), acl("jobs", acls.READ)],
        ),
    ):
        for missing in needed:
            site.admin.alter_acls(add=needed)
            assert not is_refused(site, request)
            site.admin.alter_acls(remove=[missing])
            assert is_refused(site, request), missing
        site.admin.alter_acls(remove=needed)


def test_manager_cannot_obtain_records_as_dead_letters(site):
    site.grant("manage group:*", "write dead", "write jobs")
    response = site.client.call(change(dead_letter_topic="dead"))
    assert response.error == ErrorCode.NOT_ALLOWED
    assert "jobs" not in response.detail
    assert not is_refused(site, change("new", dead_letter_topic="dead"))
    assert is_refused(site, CREATE._replace(group="new"))
    site.admin.create_queue(
        "q", "jobs", dead_letters="dead", settings={"dead_letter_copy": "false"}
    )
    for value in ("true", None):
        assert is_refused(site, change(dead_letter_copy=value))
    assert not is_refused(site, change(attempts_max="3"))
    assert not is_refused(site, change(dead_letter_topic=None, dead_letter_copy=None))


def test_kafka_clients_need_the_same_access_for_dead_letters(site):
    setting = ("errors.deadletterqueue.topic.name", kafka.SET, "dlq.jobs")
    denied = KafkaErrorCode.GROUP_AUTHORIZATION_FAILED
    both = ("read jobs", "write dlq.jobs")
    with KafkaClient(site.kafka_address, site.bob.context()) as client:
        for grants, code in ((both[:1], denied), (both[1:], denied), (both, 0)):
            site.grant("manage group:q", *grants)
            assert kafka.change(client, "q", setting, kind=kafka.GROUP).error_code == code


def test_hidden_topics_look_like_missing_ones(site):
    site.grant("manage group:q")
    for request, other in (
        (CREATE, CREATE._replace(topics=("none",))),
        (REDRIVE, REDRIVE._replace(partitions=(QueuePartition("none", 0),))),
    ):
        assert str(site.client.call(request)).replace("jobs", "none") == str(
            site.client.call(other)
        )
    with Admin(site.address, security=site.bob) as admin:
        assert not admin.describe_group("q").partitions


@pytest.mark.parametrize("by_acl", [False, True])
def test_waiting_fetch_gets_nothing_after_a_revocation(site, by_acl):
    site.grant(*WORKER)
    site.client.send(FETCH._replace(wait_max_ms=30_000))
    assert site.client.call(DescribeQueueRequest("q", JOBS)).settings  # the fetch has arrived
    if by_acl:
        site.admin.alter_acls(add=[acl("jobs", acls.READ, acls.DENY)])
    else:
        site.grant("read jobs")
    site.producer.send("jobs", b"secret")
    assert site.client.receive().partitions == ()
    assert is_refused(site, FETCH)


@simulated(brokers=1)
async def test_fetch_gets_nothing_if_grants_change_before_its_task_starts(world):
    await world.send(1)
    await world.create()
    broker, request = world.cluster.machines[1].broker, FETCH._replace(group=world.group)
    connection = LocalConnection(broker, None, "10.0.1.1")
    asyncio.get_running_loop().call_soon(broker.pipeline.set_meters, None)
    assert not (await connection.request(request, QueueFetchResponse)).partitions
    assert (await connection.request(request, QueueFetchResponse)).partitions


def test_only_brokers_access_queue_state(site):
    site.grant("admin")
    for request in (
        ReadQueueStateRequest(1, QueueOwner("q", 1, "jobs", 0, 0, 1), 0, False),
        WriteQueueStateRequest(1, ()),
        ReserveMemberRequest(1, "q", "m", 1),
        WriteDeadLettersRequest(1, "jobs", 0, ()),
    ):
        assert "is not a broker" in site.client.call(request).detail


def test_delays_need_only_write_access(site):
    site.admin.alter_acls(add=[acl("jobs", acls.WRITE)])
    with Producer(site.address, security=site.bob) as producer:
        assert producer.send("jobs", b"x", delay_ms=5).offset == 0


def test_creation_and_redrive_are_audited(site):
    site.admin.redrive_queue("q", validate_only=True)
    assert "redrive_queue" not in str(site.admin.audit_log())
    site.admin.redrive_queue("q")
    entries = list(map(str, site.admin.audit_log()))
    assert any("create_queue" in each and "['jobs']" in each for each in entries)
    assert any("redrive_queue" in each and "jobs[0]" in each for each in entries)


@pytest.mark.parametrize("is_native", [True, False])
def test_fetch_over_its_byte_quota_locks_nothing(site, is_native):
    site.grant(*WORKER)
    if is_native:
        site.admin.alter_quota("bob", {"bytes_out_per_s": 1024})
    else:
        site.admin.alter_client_quotas(
            [ClientQuota({"user": "bob"}, {"consumer_byte_rate": "1024"})]
        )
    site.producer.send("jobs", bytes(500_000))
    first = site.client.call(FETCH)
    assert first.partitions[0].acquired
    assert first.throttle_ms > 400_000
    site.producer.send("jobs", b"withheld")
    assert site.client.call(FETCH).partitions == ()


def test_fetch_is_charged_for_its_time(site):
    """The quota allows 0.1 ms at once; decoding a large batch takes far longer."""
    site.grant(*WORKER)
    site.client.call(FETCH)
    site.admin.alter_client_quotas([ClientQuota({"user": "bob"}, {"request_percentage": "0.001"})])
    site.producer.submit_many("jobs", [b"job"] * 20_000).result()
    assert site.client.call(FETCH._replace(records_max=5)).throttle_ms > 0


@simulated()
async def test_another_broker_asks_the_coordinator_for_the_topics(world):
    await world.create()
    connections = world.cluster.machines[world.leader()].broker.node.server.connections
    others, link = set(connections), await world.link(world.leader())
    [connection] = set(connections) - others
    connection.principal = Principal(domain="test", kind=USER, name="bob")  # there is no TLS here
    request = change(world.group, dead_letter_topic="dead")
    for grant, code in (("write dead", ErrorCode.NOT_ALLOWED), ("read jobs", 0)):
        await world.admin.alter_grants("bob", add=[grant])
        await asyncio.sleep(1)
        assert (await ask(link, request)).error == code
    world.cluster.kill(world.coordinator())
    assert (await ask(link, request)).error == ErrorCode.TOO_BUSY
