"""A broker that has not caught up with the metadata gives no final refusal that depends on it."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from streambus_client import Admin, Producer, Security
from streambus_client.errors import BrokerUnavailableError
from streambus_protocol import (
    ErrorCode,
    FetchPartition,
    FetchRequest,
    QueueFetchRequest,
    QueuePartition,
)
from streambus_protocol.kafka.messages.sasl_authenticate import SaslAuthenticateRequest
from streambus_protocol.kafka.messages.sasl_handshake import SaslHandshakeRequest
from streambus_protocol.sasl import PLAIN, write_plain
from tests.broker.raw import RawClient
from tests.broker.secured import Certificates
from tests.cluster.conftest import Cluster
from tests.support.kafka_client import KafkaClient
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

PASSWORD = "a password that is long enough"
FETCH = FetchRequest(0, 1, 1000, (FetchPartition("t", 0, 0, -1, 1000),))
QUEUE_FETCH = QueueFetchRequest("q", "m", (QueuePartition("t", 0),), 1, 1000, 0)


@pytest.fixture
def cluster(tmp_path):
    cluster = Cluster(tmp_path, free_ports(3))
    yield cluster
    cluster.stop_all()


def test_refusals_are_retriable_until_the_metadata_is_loaded(cluster, tmp_path):
    certificates, address = Certificates(tmp_path / "certificates"), cluster.addresses[0]
    configs = {n: cluster.config(n, security=certificates.broker(n)) for n in (1, 2, 3)}
    root, bob = certificates.user("admin"), certificates.user("bob")
    alice = Security(certificates.path / "user-bob/ca.crt", user="alice", password=PASSWORD)

    def start_others():
        for node_id in (2, 3):
            cluster.start(node_id, configs[node_id])
        cluster.wait_ready()

    def error_of(security, request):
        with RawClient(address, tls=security.context()) as client:
            return ErrorCode(client.call(request).error)

    cluster.start(1, configs[1])  # without a quorum, it cannot catch up
    assert error_of(root, QUEUE_FETCH).retriable  # it knows no cluster level
    assert error_of(bob, FETCH).retriable  # nor grants
    with Admin(address, security=bob) as admin, pytest.raises(BrokerUnavailableError):
        admin.check_permission("read", "t")
    start_others()
    with Admin(cluster.bootstrap, security=root) as admin:
        admin.create_topic("t")
    cluster.stop(1)
    with Admin(cluster.addresses[1], security=root) as admin:
        admin.add_user("alice", PASSWORD)
        admin.alter_grants("alice", add=["write t"])
    cluster.stop_all()

    cluster.start(1, configs[1])  # it has missed the new user
    with Producer(address, security=alice) as producer, ThreadPoolExecutor() as pool:
        sent = pool.submit(producer.send, "t", b"v")
        wait_until(lambda: cluster.broker(1).node.server.logins.get("refused"))
        with KafkaClient(address, alice.context()) as kafka:
            assert kafka.ask(SaslHandshakeRequest(PLAIN), 1).error_code == 0
            kafka.send(SaslAuthenticateRequest(write_plain("alice", PASSWORD)), 2)
            assert kafka.socket.recv(1) == b""
        start_others()
        assert sent.result().offset == 0
    assert error_of(bob, FETCH) == ErrorCode.NOT_ALLOWED
