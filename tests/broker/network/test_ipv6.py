"""Listeners on IPv6 addresses."""

import socket

import pytest

from streambus_broker import EmbeddedBroker
from streambus_broker.commands.security_check import check_cluster
from streambus_broker.controller.acls import DENY, Acl
from streambus_client import Admin
from tests.broker.secured import Certificates
from tests.support.ports import free_ports


@pytest.fixture
def secured(tmp_path):
    """The certificates of a broker and of its administrator."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6")
    certificates = Certificates(tmp_path)
    pair = certificates.authority.issue("broker", "1", ("127.0.0.1", "::1"))
    return str(certificates.write("broker", "broker", pair)), certificates.user("admin")


def test_both_families_share_a_port_and_an_advertised_address(secured):
    (folder, user), (port,) = secured, free_ports(1)
    four = f"127.0.0.1:{port}"
    six = {"listeners": f"six://[::]:{port}", "advertised_listeners": f"six://{four}"}
    with EmbeddedBroker(listen=four, security=folder, **six):
        for address in (four, f"[::1]:{port}"):
            with Admin(address, security=user) as admin:
                assert [(e.host, e.port) for e in admin.cluster().brokers] == [("127.0.0.1", port)]


def test_the_security_check_finds_anonymous_access(secured):
    folder, user = secured
    with EmbeddedBroker(listen="[::1]:0", security=folder, security_optional=True) as broker:
        assert "allows anonymous clients" in str(list(check_cluster(broker.address, user, 30)))


@pytest.mark.parametrize(
    "rule", ["10.0.0.1", "::FFFF:10.0.0.1", "::ffff:a00:1", "0:0:0:0:0:ffff:a00:0/120"]
)
def test_an_acl_matches_every_spelling_of_a_mapped_address(rule):
    acl = Acl(2, "t", 3, "User:bob", rule, 4, DENY)
    hosts = "10.0.0.1", "::ffff:10.0.0.1", "10.0.1.1", "::1"
    assert [acl.applies_from(each) for each in hosts] == [True, True, False, False]
