"""The main port serves Kafka's clients, with the same logins and limits as a separate port."""

from __future__ import annotations

import io
import random
import subprocess
import sys
from contextlib import ExitStack, suppress

import pytest

from streambus_broker import EmbeddedBroker
from streambus_broker.kafka.table import SUPPORTED_APIS
from streambus_broker.network.detection import is_kafka
from streambus_client import Admin, Security
from streambus_protocol import HandshakeRequest, encode_frame, encode_message, kafka
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages.metadata import MetadataRequest, MetadataRequestTopic
from streambus_protocol.kafka.messages.sasl_authenticate import SaslAuthenticateRequest
from streambus_protocol.kafka.messages.sasl_handshake import SaslHandshakeRequest
from streambus_protocol.sasl import PLAIN, write_plain
from tests.broker.raw import RawClient
from tests.broker.secured import Certificates
from tests.cluster.conftest import Cluster
from tests.support import classic_groups
from tests.support.kafka_client import KafkaClient
from tests.support.ports import free_ports
from tests.support.waiting import wait_until
from tests.upgrades.releases import two_releases

PASSWORD = "only-for-this-test"


def addresses(client):
    return [f"{one.host}:{one.port}" for one in client.ask(MetadataRequest(()), 9).brokers]


def verdicts(frame):
    return {is_kafka(frame[:size]) for size in range(len(frame) + 1)}


def test_every_kafka_request_is_recognized_however_it_is_split():
    for key, spec in SUPPORTED_APIS.items():
        for version in range(spec.version_min, spec.version_max + 1):
            for client_id in (None, "", "c" * 40):
                frame = kafka.encode_request(kafka.APIS[key].request(), version, 1, client_id)
                assert verdicts(frame) == {None, True}, (spec.name, version)


def test_no_handshake_is_taken_for_a_kafka_request():
    rng = random.Random(1)
    for size in range(0, 300, 7):
        body = encode_message(HandshakeRequest("n" * size, "1", None), 0)
        for version, flags, trace in [
            (0, 0, b""),
            (1, 0, b""),
            (0, 4, bytes(8) + rng.randbytes(17)),
        ]:
            assert verdicts(encode_frame(0, version, flags, size, trace + body)) == {None, False}


def test_the_first_kafka_client_loads_the_code():
    program = """if True:
        import sys
        from streambus_broker import EmbeddedBroker
        from confluent_kafka.admin import AdminClient
        with EmbeddedBroker() as broker:
            assert "streambus_protocol.kafka" not in sys.modules
            admin = AdminClient({"bootstrap.servers": broker.address})
            assert admin.list_topics(timeout=60).brokers
    """
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)


def test_a_request_may_arrive_byte_by_byte():
    with EmbeddedBroker() as broker, KafkaClient(broker.address) as client:
        server = broker.broker.node.server
        for count, byte in enumerate(kafka.encode_request(MetadataRequest(()), 9, 77, "c"), 1):
            client.socket.sendall(bytes([byte]))
            wait_until(lambda count=count: server.bytes_in == count)
        assert client.receive_frame()[:4] == (77).to_bytes(4)
        assert addresses(client) == [broker.address]


@pytest.mark.parametrize(
    ("settings", "remedy"),
    [
        ({"kafka_shared_port": False}, "set kafka_shared_port = true"),
        ({"kafka_listen": "off"}, "remove kafka_listen = 'off'"),
    ],
)
def test_a_refused_client_is_logged_with_the_remedy(settings, remedy):
    log = io.StringIO()
    with EmbeddedBroker(log_stream=log, **settings) as broker:
        broker.restart()
        assert broker.kafka_address is None
        with KafkaClient(broker.address) as client, pytest.raises(ConnectionError):
            addresses(client)
    assert remedy in log.getvalue()


def test_kafka_clients_are_exempt_from_the_default_address_limit_and_free_their_slots():
    with EmbeddedBroker() as broker:
        admission = broker.broker.node.server.admission
        admission.per_address_max, slots = 2, admission.exempt_slots
        with ExitStack() as held:
            for _ in range(6):
                assert addresses(held.enter_context(KafkaClient(broker.address)))
            held.enter_context(RawClient(broker.address))
        wait_until(lambda: (admission.open_count, admission.exempt_slots) == (0, slots))


def test_a_configured_address_limit_counts_both_protocols():
    with (
        EmbeddedBroker(connections_per_address_max=2) as broker,
        RawClient(broker.address),
        KafkaClient(broker.address) as second,
    ):
        assert addresses(second)
        with pytest.raises(ConnectionError), KafkaClient(broker.address) as third:
            addresses(third)


def test_classic_members_expire_after_a_restart_although_no_kafka_client_returns():
    with EmbeddedBroker() as broker:
        with classic_groups.connect(broker) as client:
            assert not classic_groups.join(client, session_ms=6000).error_code
        broker.restart()
        coordinators = broker.broker.coordinators
        wait_until(lambda: any(group.classic for group in coordinators.groups()))
        wait_until(lambda: not any(group.classic for group in coordinators.groups()))


def test_a_broker_without_a_quorum_never_lists_no_brokers():
    own, other = (f"127.0.0.1:{port}" for port in free_ports(2))
    settings = {"voters": f"1@{own},2@{other}"}
    with EmbeddedBroker(listen=own, **settings):
        with KafkaClient(own) as client, pytest.raises(ConnectionError):
            addresses(client)
        with EmbeddedBroker(listen=other, node_id=2, **settings):

            def is_answered():
                with KafkaClient(other) as client, suppress(ConnectionError):
                    assert addresses(client)
                    return True

            wait_until(is_answered)


@pytest.mark.parametrize("level", [6, 7])
def test_a_broker_that_does_not_share_is_listed_with_its_separate_port(tmp_path, level):
    cluster = Cluster(tmp_path, free_ports(2))
    separate = cluster.config(2, kafka_listen="127.0.0.1:0", kafka_shared_port=False)
    with ExitStack() as held:
        held.callback(cluster.stop_all)
        with two_releases(level):
            first = cluster.start(1)
            cluster.start(2)
            cluster.wait_ready()
        cluster.stop(2)
        expected = {first.address, cluster.start(2, separate).kafka_address}
        with KafkaClient(first.address) as client:
            wait_until(lambda: set(addresses(client)) == expected)


def test_a_secured_port_requires_tls_a_login_and_permissions(tmp_path):
    certificates, log = Certificates(tmp_path), io.StringIO()
    settings = {"kafka_listen": "127.0.0.1:0", "kafka_sasl_plaintext": True}
    request = MetadataRequest((MetadataRequestTopic(name="t"),))
    with EmbeddedBroker(security=certificates.broker(1), log_stream=log, **settings) as broker:
        administrator = certificates.user("admin")
        anonymous = Security(tmp_path / "user-admin" / "ca.crt").context()
        with Admin(broker.address, security=administrator) as admin:
            admin.add_user("ann", PASSWORD)
            admin.create_topic("t")
        with KafkaClient(broker.address, administrator.context()) as client:
            assert client.ask(request, 9).topics[0].error_code == 0
        with KafkaClient(broker.address, anonymous) as client:
            client.ask(SaslHandshakeRequest(PLAIN), 1)
            assert not client.ask(
                SaslAuthenticateRequest(write_plain("ann", PASSWORD)), 2
            ).error_code
            assert client.ask(request, 9).topics[0].error_code == Code.TOPIC_AUTHORIZATION_FAILED
        with KafkaClient(broker.address, anonymous) as client, pytest.raises(ConnectionError):
            client.ask(request, 9)
        with KafkaClient(broker.address) as client, pytest.raises(ConnectionError):
            client.ask(SaslHandshakeRequest(PLAIN), 1)
    assert "set its security.protocol" in log.getvalue()
