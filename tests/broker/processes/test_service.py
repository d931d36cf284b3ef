"""The supervisor with real processes."""

import contextlib
import os
import signal
import socket
import ssl

import pytest
from prometheus_client.parser import text_string_to_metric_families

from streambus_broker import EmbeddedBroker
from streambus_broker.demo.server import BrokerDiedError
from streambus_broker.errors import DataDirectoryError
from streambus_client import Admin, Producer, Security
from tests.broker.processes.service import (
    PARTITIONS,
    Service,
    checked_load,
    read_all,
    replica_counts,
)
from tests.support.command_line import streambus
from tests.support.waiting import wait_until


@pytest.fixture
def service(tmp_path):
    with Service(tmp_path) as service:
        yield service


def test_directory_grows_and_shrinks_under_load_despite_kills(service):
    def kill_while_moving(count):
        seen = len(service.log())
        service.launch("--processes", count)
        wait_until(lambda: any("left to move" in e["event"] for e in service.log()[seen:]))
        service.kill()

    service.start()
    with Admin(service.address) as admin:
        admin.create_topic("t", partitions=PARTITIONS)
    with checked_load(service.address) as advance:
        assert service.stop() == 0
        kill_while_moving(3)
        with pytest.raises(DataDirectoryError, match="several processes"):
            EmbeddedBroker(data_dir=str(service.data)).start()
        service.start()  # the flag is forgotten
        service.wait_settled(3)
        with Admin(service.address) as admin:
            assert replica_counts(admin) == {1: 4, 1000101: 4, 1000102: 4}
        advance()
        assert service.stop() == 0
        kill_while_moving(1)
        service.start()
        service.wait_settled(1)
        assert service.stop() == 0
        assert sorted(os.listdir(service.data)) == ["RESERVE", "data", "meta"]
        service.start("--processes", 2)  # reuses the id of a removed broker
        service.wait_settled(2)
        with Admin(service.address) as admin:
            assert replica_counts(admin) == {1: 6, 1000101: 6}


def test_secured_service_survives_crashes_hangs_and_restarts(service, tmp_path):
    def metric(name):
        families = text_string_to_metric_families(service.get("/metrics")[1])
        [family] = (each for each in families if each.name == name)
        return {each.labels["process"]: each.value for each in family.samples}

    profile, settings = tmp_path / "profile", tmp_path / "broker.toml"
    done = streambus("security", "init", "--data-dir", str(service.data), "--profile", str(profile))
    assert done.returncode == 0, done
    ca, *pair = (profile / name for name in ("ca.crt", "client.crt", "client.key"))
    service.tls = ssl.create_default_context(cafile=ca)
    service.tls.load_cert_chain(*pair)
    settings.write_text("processes = 2")
    service.start("--config", settings)
    with Admin(service.address, security=Security(ca, *pair)) as admin:
        admin.create_topic("t", partitions=PARTITIONS)
        assert replica_counts(admin) == {1: 6, 1000101: 6}
        admin.add_user("admin", "a long enough password")
        login = Security(ca, user="admin", password="a long enough password")
        with checked_load(service.address, security=login) as advance:
            os.kill(service.server.pid, signal.SIGHUP)
            for index in (1, 0):
                service.signal(index)
                advance()
            assert metric("streambus_process_crashes") == {"0": 1, "1": 1}
            wait_until(lambda: metric("streambus_produced_records").get("1"))

            service.signal(1, signal.SIGSTOP)
            status, report = service.get("/health")
            service.signal(1, signal.SIGCONT)
            assert status == 503
            assert "process 1 does not answer" in report

            service.wait_settled(2)
            settings.write_text("processes = 1")
            admin.alter_member(1000101, "restart")
            service.wait_settled(1)
    assert list(service.data.glob("removed-processes/1-*/audit"))
    service.signal(0, signal.SIGSTOP)
    service.kill()


def test_killing_a_host_under_load_loses_nothing(tmp_path):
    count = int(os.environ.get("PROCESSES_PER_HOST", "2"))
    with contextlib.ExitStack() as stack:
        hosts = {n: stack.enter_context(Service(tmp_path / str(n))) for n in (1, 2, 3)}
        voters = ",".join(f"{n}@{each.address}" for n, each in hosts.items())
        for number, host in hosts.items():
            host.launch("--processes", count, "--node-id", number, "--voters", voters)
        for host in hosts.values():
            host.wait_settled(count)
        addresses = ",".join(each.address for each in hosts.values())
        with Admin(addresses) as admin:
            admin.create_topic("t", partitions=PARTITIONS)
            assert len(replica_counts(admin)) == 3 * count
            victim = admin.describe_cluster().controller
        with checked_load(addresses) as advance:
            hosts[victim].kill()
            advance()
            hosts[victim].start("--processes", 1, "--node-id", victim, "--voters", voters)
            hosts[victim].wait_settled(1)
            hosts[victim % 3 + 1].kill()


def test_recover_takes_all_processes_of_a_directory(service):
    service.start("--processes", 2)
    with Admin(service.address) as admin, Producer(service.address) as producer:
        admin.create_topic("t", partitions=PARTITIONS)
        for partition in range(PARTITIONS):
            producer.send("t", b"kept", partition=partition)
    assert service.stop() == 0
    done = streambus("recover", str(service.data), "--force", "--yes")
    assert done.returncode == 0, done
    service.start()
    assert read_all(service.address, PARTITIONS) == [[b"kept"]] * PARTITIONS


def test_taken_port_ends_the_start_and_adds_no_process(service):
    port = int(service.address.split(":")[1]) + 1
    with socket.create_server(("127.0.0.1", port)), pytest.raises(BrokerDiedError, match=str(port)):
        service.start("--processes", 2)
    assert service.server.wait_for_exit(60) == 1
    assert not (service.data / "processes").exists()
