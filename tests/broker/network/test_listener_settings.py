"""The syntax and the validation of named listeners."""

import io

import pytest

from streambus_broker import EmbeddedBroker
from streambus_broker.config.advertised import is_certified
from streambus_broker.config.loader import load_config
from streambus_broker.errors import ConfigError
from streambus_client import Admin
from streambus_protocol import ErrorCode, MetadataRequest
from streambus_protocol.kafka.messages import metadata
from streambus_protocol.kafka.messages.sasl_authenticate import SaslAuthenticateRequest
from streambus_protocol.kafka.messages.sasl_handshake import SaslHandshakeRequest
from tests.broker.raw import RawClient
from tests.broker.secured import Certificates
from tests.support.kafka_client import KafkaClient


@pytest.mark.parametrize(
    "text", ['"A://[::1]:1, b=:2,"', '["a://[::1]:1", "B://:2"]', '{a = "[::1]:1", b = ":2"}']
)
def test_text_array_and_table_are_equivalent(tmp_path, text):
    (tmp_path / "b.toml").write_text(f"insecure = true\nlisteners = {text}")
    found = load_config(str(tmp_path / "b.toml")).config.listen_addresses()
    assert found == {"default": "127.0.0.1:9092", "a": "[::1]:1", "b": "0.0.0.0:2"}


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"listen": "localhost:1,localhost:2"}, "belong in listeners"),
        ({"listeners": "localhost:1"}, "NAME://HOST:PORT"),
        ({"listeners": "a://::1:1"}, "brackets"),
        ({"listeners": "a://localhost:1,A://localhost:2"}, "twice"),
        ({"listeners": "Default://localhost:1"}, "reserved"),
        ({"listeners": "a://localhost:1,b://localhost:1"}, "both a and b"),
        ({"listeners": "a://:0"}, "no certificates"),
        ({"listeners": "a://[::]:0", "insecure": True}, "--advertised-listeners"),
        ({"advertised_listeners": "a://h:1"}, "not a listener"),
        ({"inter_broker_listener": "a"}, "not a listener"),
        ({"sasl_plaintext_listeners": "a"}, "not a listener"),
        ({"sasl_plaintext_listeners": "default"}, "needs authentication"),
    ],
)
def test_mistakes_are_refused(settings, problem):
    with pytest.raises(ConfigError, match=problem), EmbeddedBroker(**settings):
        pass


def test_port_0_advertises_the_bound_port_also_after_a_restart():
    with EmbeddedBroker(listeners="a://127.0.0.1:0", advertised_listeners="a://[::1]:0") as broker:
        address = broker.listener_addresses["a"]
        broker.restart()
        with RawClient(address) as client:
            (found,) = client.call(MetadataRequest(())).brokers
    assert (found.host, found.port) == ("::1", int(address.partition(":")[2]))


def test_only_the_chosen_listener_takes_logins_without_tls(tmp_path):
    certificates, log = Certificates(tmp_path), io.StringIO()
    user, request = certificates.user("admin"), metadata.MetadataRequest(())
    with EmbeddedBroker(
        security=certificates.broker(1),
        listeners="plain://127.0.0.1:0,tls://127.0.0.1:0",
        advertised_listeners="plain://localhost:1,tls://127.0.0.77:2",
        sasl_plaintext_listeners="PLAIN",
        log_stream=log,
    ) as broker:
        plain, tls = broker.listener_addresses.values()
        with Admin(broker.address, security=user) as admin:
            admin.add_user("bob", "a-long-password")
        with KafkaClient(plain) as client:
            client.ask(SaslHandshakeRequest("PLAIN"), 1)
            assert not client.ask(SaslAuthenticateRequest(b"\0bob\0a-long-password"), 2).error_code
            assert client.ask(request, 9).brokers[0].port == 1
        with KafkaClient(tls, user.context()) as client:
            assert client.ask(request, 9).brokers[0].port == 2
        with KafkaClient(plain) as client, pytest.raises(ConnectionError):
            client.ask(request, 9)
        with RawClient(plain) as native:
            assert native.call(MetadataRequest(())).error == ErrorCode.NOT_AUTHENTICATED
        with KafkaClient(tls) as client, pytest.raises(ConnectionError):
            client.ask(SaslHandshakeRequest("PLAIN"), 1)
    assert "its certificate lacks 127.0.0.77" in log.getvalue()


def test_certificate_names_match_as_in_tls():
    names = ["*.example.com", "0:0:0:0:0:0:0:1", "Inside"]
    assert all(is_certified(host, names) for host in ("A.example.com", "::1", "inside"))
    assert not any(is_certified(host, names) for host in ("a.b.example.com", "example.com"))
