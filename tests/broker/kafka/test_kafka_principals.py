"""Kafka's principal names, ACLs for hosts, and logins without TLS."""

from __future__ import annotations

import pytest

from streambus_broker.controller import state_machine
from streambus_broker.controller.acl_checks import is_allowed
from streambus_broker.controller.commands import AlterAcls
from streambus_broker.controller.grants import check_user_name
from streambus_broker.controller.state import ClusterState
from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.errors import ConfigError, RefusedError
from streambus_broker.security.principal import is_valid_user_name, parse_uri
from streambus_client import Admin, Security
from streambus_protocol import AclBinding
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages.sasl_authenticate import SaslAuthenticateRequest
from streambus_protocol.kafka.messages.sasl_handshake import SaslHandshakeRequest
from tests.broker.conftest import config_for
from tests.broker.kafka.test_kafka_acls import ALL, BOB, READ, acl, deny, on_cluster, state_with
from tests.broker.secured import Certificates
from tests.support.kafka_client import KafkaClient

NAMES = ["a@example.com", "CN=app,O=Äpfel AG", "system:serviceaccount:x:y", "svc/app", "auth0|1"]
PASSWORD = "a-long-password"
PLAINTEXT = {"kafka_listen": "127.0.0.1:0", "kafka_sasl_plaintext": True}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    certificates = Certificates(tmp_path_factory.mktemp("certificates"))
    data = tmp_path_factory.mktemp("data")
    with (
        EmbeddedBroker(config_for(data, security=certificates.broker(1), **PLAINTEXT)) as broker,
        Admin(broker.address, security=certificates.user("admin")) as admin,
    ):
        admin.create_topic("t")
        yield broker, admin, certificates


@pytest.mark.parametrize("name", NAMES)
def test_a_principal_has_its_acls_and_grants_with_every_login(site, name):
    broker, admin, certificates = site
    admin.add_user(name, PASSWORD)
    signed = certificates.security("user", certificates.authority.issue("user", name))
    with (
        KafkaClient(broker.kafka_address, signed.context()) as by_certificate,
        KafkaClient(broker.kafka_address) as plain,
    ):
        plain.ask(SaslHandshakeRequest("PLAIN"), 1)
        login = SaslAuthenticateRequest(f"\0{name}\0{PASSWORD}".encode())
        assert plain.ask(login, 2).error_code == 0
        for host, code in (("127.0.0.2", Code.TOPIC_AUTHORIZATION_FAILED), ("127.0.0.1", 0)):
            rule = AclBinding(*acl(READ))._replace(principal=f"User:{name}", host=host)
            assert rule in admin.alter_acls(add=[rule])
            for client in (by_certificate, plain):
                assert client.fetch("t", wait_ms=0).error_code == code
    admin.alter_grants(name, add=["operate"])
    by_scram = Security(signed.authority, user=name, password=PASSWORD)
    with Admin(broker.address, security=by_scram) as user:
        assert name in user.alter_quota(name, {"changes_per_min": 60})


def test_a_plaintext_client_has_to_log_in(site):
    with KafkaClient(site[0].kafka_address) as client, pytest.raises(ConnectionError):
        client.fetch("t")


def test_sasl_plaintext_is_refused_without_authentication(tmp_path):
    with (
        pytest.raises(ConfigError, match="security init"),
        EmbeddedBroker(config_for(tmp_path, **PLAINTEXT)),
    ):
        pass


def test_ambiguous_names_are_invalid():
    names = ("", "*", "role:x", "a b", "CN=a ", "a\n", "a\u202e", "x" * 513)
    assert not any(map(is_valid_user_name, names))
    assert parse_uri("streambus://d/user/%61dmin") is None
    assert parse_uri("streambus://d/user/role%3Ax") is None
    with pytest.raises(RefusedError, match="finalize"):
        check_user_name(NAMES[0], 4)


def test_hosts_match_by_address_and_range():
    hosts = ("192.0.2.0/24", "0:0:0:0:0:0:0:1", "localhost")
    allowing = [acl(READ)._replace(host=host) for host in hosts]
    state = state_with([*allowing, deny(READ)._replace(host="192.0.2.7")])
    clients = ("192.0.2.1", "::ffff:192.0.2.1", "::1", "192.0.2.7", "127.0.0.1", "")
    found = [is_allowed(state, BOB._replace(host=each), "read", "topic", "t") for each in clients]
    assert found == [True] * 3 + [False] * 3


@pytest.mark.parametrize("operation", ["create", "delete"])
def test_a_cluster_acl_covers_every_topic_only_if_created_at_level_5(operation):
    state = ClusterState()

    def allowed_after(level, *added):
        state.cluster = state.cluster._replace(level=level)
        state.adopt(state_machine.plan(state, AlterAcls(tuple(map(tuple, added)))))
        state.load(state.encode())
        assert not is_allowed(state, BOB, "delete_records", "topic", "other")
        return [is_allowed(state, BOB, operation, "topic", name) for name in ("t", "other")]

    assert allowed_after(4, on_cluster(ALL), deny(ALL)) == [False, operation == "create"]
    assert allowed_after(5, on_cluster(READ)) == [False, operation == "create"]
    assert allowed_after(5, on_cluster(ALL)) == [True, True]
    denial = on_cluster(ALL)._replace(permission_type=deny(ALL).permission_type)
    assert allowed_after(5, denial) == [False, False]


def test_only_operators_may_exceed_the_native_request_limit(site):
    broker, _, certificates = site
    with Admin(broker.address, security=certificates.user("ordinary")) as user:
        user.list_topics()
        server = broker.broker.node.server
        limits = {
            each.principal.name: server.frame_limit(each)
            for each in list(server.connections)
            if each.principal
        }
    assert (limits["ordinary"], limits["admin"]) == (16 << 20, 100 << 20)
