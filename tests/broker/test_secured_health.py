"""Cluster health with certificates: permissions, expiry, and the holder of ca.key."""

import datetime as dt
from contextlib import contextmanager

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.network.steps import run_to_completion
from streambus_broker.status.reporter import redact
from streambus_client import Admin, ClusterFacts, assess_cluster
from streambus_protocol import BrokerStatusRequest
from tests.broker.conftest import config_for
from tests.broker.secured import Certificates
from tests.support.command_line import streambus


@contextmanager
def serving(tmp_path, certificates):
    with (
        EmbeddedBroker(config_for(tmp_path / "data", security=certificates.broker(1))) as running,
        Admin(running.address, security=certificates.user("admin")) as admin,
    ):
        yield running, admin


def test_a_user_without_monitor_sees_only_own_topics(tmp_path):
    certificates = Certificates(tmp_path / "certificates")
    with serving(tmp_path, certificates) as (running, admin):
        admin.create_topic("mine", partitions=1)
        admin.create_topic("secret", partitions=2)
        admin.alter_grants("bob", add=["read mine"])
        with Admin(running.address, security=certificates.user("bob")) as bob:
            health = bob.cluster_health()
        assert admin.cluster_health().partition_count == 3
        status = run_to_completion(
            running.broker.status.status(BrokerStatusRequest(with_layout=True))
        )
    assert (health.healthy, health.partition_count, health.ca_key_holders) == (True, 1, None)
    assert "limited_view" in {each.code for each in health.warnings}
    down = assess_cluster(ClusterFacts(redact(status, lambda _, name: name == "mine").layout, {}))
    assert "mine[0] and 2 more" in str(down)
    assert "secret" not in str(down)


def test_unrenewed_certificate_is_reported(tmp_path):
    certificates = Certificates(tmp_path / "certificates", ago=dt.timedelta(days=89))
    with serving(tmp_path, certificates) as (_, admin):
        health = admin.cluster_health()
    assert [each.code for each in health.problems] == ["certificate_expiring"]
    assert (health.can_write, health.can_read, health.ca_key_holders) == (True, True, ())


def test_removing_the_holder_of_the_ca_key_warns(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "home"))
    data = tmp_path / "data"
    assert streambus("security", "init", "--data-dir", str(data), address="").returncode == 0
    with EmbeddedBroker(config_for(data, security=str(data / "security"))) as running:
        holder, other = (streambus("cluster", "remove", n, address=running.address) for n in "12")
    assert b"only broker 1 has ca.key" in holder.stderr
    assert b"ca.key" not in other.stderr
