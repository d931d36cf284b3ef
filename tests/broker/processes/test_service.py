"""The supervisor with real processes."""

import contextlib
import os
import shutil
import signal
import socket
import ssl
import time

import pytest
from prometheus_client.parser import text_string_to_metric_families

from streambus_broker import EmbeddedBroker
from streambus_broker.config.processes import process_node_id
from streambus_broker.demo.server import BrokerDiedError
from streambus_broker.errors import DataDirectoryError
from streambus_broker.log.keys import ALL_PARTITIONS, repaired_key
from streambus_broker.quorum.bootstrap import JoinError
from streambus_client import Admin, Producer, Security
from streambus_storage import LSMTree
from tests.broker.processes.service import (
    PARTITIONS,
    Service,
    checked_load,
    create_topic,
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
            wait_until(lambda: replica_counts(admin) == {1: 4, 1000101: 4, 1000102: 4}, pause_s=0.2)
        advance()
        assert service.stop() == 0
        kill_while_moving(1)
        service.start()
        service.wait_settled(1)
        with Admin(service.address) as admin:
            admin.alter_member(1, "maintenance_on")
        assert service.stop() == 0
        assert sorted(os.listdir(service.data)) == ["RESERVE", "data", "meta"]
        service.start("--processes", 2)  # reuses the id of a removed broker
        wait_until(lambda: "maintenance ends" in service.get("/health")[1], pause_s=0.2)
        with Admin(service.address) as admin:
            assert len(admin.describe_cluster().members) == 1
            admin.alter_member(1, "maintenance_off")
            service.wait_settled(2)
            wait_until(lambda: replica_counts(admin) == {1: 6, 1000101: 6}, pause_s=0.2)
    done = streambus("cluster", "promote", "1000101", address=service.address)
    assert b"host host-1 has a voter already" in done.stderr


def test_secured_service_survives_crashes_hangs_and_restarts(service, tmp_path):
    def metric(name):
        families = text_string_to_metric_families(service.get("/metrics")[1])
        # A slow process is left out of the page.
        return {e.labels["process"]: e.value for f in families if f.name == name for e in f.samples}

    profile, settings = tmp_path / "profile", tmp_path / "broker.toml"
    settings.write_text("processes = 2")
    service.start("--config", settings)
    service.wait_settled(2)
    done = streambus("security", "init", "--data-dir", str(service.data), "--profile", str(profile))
    assert done.returncode == 0, done
    ca, *pair = (profile / name for name in ("ca.crt", "client.crt", "client.key"))
    service.tls = ssl.create_default_context(cafile=ca)
    service.tls.load_cert_chain(*pair)
    service.crash(0)  # the certificates must take effect in all processes at once
    service.wait_settled(2)
    with Admin(service.address, security=Security(ca, *pair)) as admin:
        create_topic(admin, brokers=2)
        assert replica_counts(admin) == {1: 6, 1000101: 6}
        admin.add_user("admin", "a long enough password")
        login = Security(ca, user="admin", password="a long enough password")
        with checked_load(service.address, security=login) as advance:
            os.kill(service.server.pid, signal.SIGHUP)
            for index in (1, 0):
                service.crash(index)
                assert service.get("/health/live")[0] == 200
                advance()
            assert metric("streambus_process_crashes") == {"0": 1, "1": 1}
            wait_until(lambda: metric("streambus_produced_records").get("1"))

            service.signal(0, signal.SIGSTOP)  # process 1 has taken the HTTP port over
            status, report = service.get("/health")
            service.signal(0, signal.SIGCONT)
            assert status == 503
            assert "process 0 does not answer" in report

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
            create_topic(admin, brokers=3 * count)
            victim = admin.describe_cluster().controller
        with checked_load(addresses) as advance:
            hosts[victim].kill()
            advance()
            hosts[victim].start("--processes", 1, "--node-id", victim, "--voters", voters)
            hosts[victim].wait_settled(1)

            lost = victim % 3 + 1
            hosts[lost].kill()
            advance()
            duplicate = {"node_id": process_node_id(lost, 1), "join": hosts[victim].address}
            with pytest.raises(JoinError, match="a process of host"):
                EmbeddedBroker(data_dir=str(tmp_path / "duplicate"), **duplicate).start()
            shutil.rmtree(hosts[lost].data)
            hosts[lost].start("--processes", 1, "--node-id", lost, "--voters", voters)
            with Admin(addresses) as admin:
                wait_until(lambda: len(admin.describe_cluster().members) == count + 2, pause_s=0.2)
                wait_until(lambda: replica_counts(admin)[lost] == PARTITIONS, pause_s=0.2)


def test_records_survive_a_missing_folder_and_recovery(service):
    service.start("--processes", 2)
    with Admin(service.address) as admin, Producer(service.address) as producer:
        create_topic(admin, brokers=2)
        for partition in range(PARTITIONS):
            producer.send("t", b"kept", partition=partition)
    assert service.stop() == 0
    folder = service.data / "processes/1"
    moved = folder.rename(service.folder / "moved")
    service.start()
    wait_until(lambda: "processes/1 is missing" in service.get("/health")[1], pause_s=0.2)
    assert service.stop() == 0
    moved.rename(folder)
    service.start()
    assert read_all(service.address, PARTITIONS) == [[b"kept"]] * PARTITIONS

    assert service.stop() == 0
    done = streambus("recover", str(service.data), "--force", "--yes")
    assert done.returncode == 0, done
    service.start()
    assert read_all(service.address, PARTITIONS) == [[b"kept"]] * PARTITIONS

    with Admin(service.address) as admin:
        kept = [[b"kept"] * (1 not in e.replicas) for e in admin.describe_topic("t").partitions]
    assert service.stop() == 0
    for tree in ("meta", "data"):  # of process 0, the only voter
        shutil.rmtree(service.data / tree)
    done = streambus("recover", str(service.data), "--yes")
    assert done.returncode == 0, done
    service.start("--join", f"127.0.0.1:{int(service.address.split(':')[1]) + 1}")
    service.wait_settled(2)
    assert read_all(service.address, PARTITIONS // 2) == kept


def fill_two_processes(service):
    service.start("--processes", 2)
    with Admin(service.address) as admin, Producer(service.address) as producer:
        create_topic(admin, brokers=2)
        for partition in range(PARTITIONS):
            producer.send("t", b"kept", partition=partition)


def test_an_empty_folder_gives_up_records_only_on_request(service):
    def wait_for_refusal():
        wait_until(lambda: "processes/1/START_EMPTY" in service.get("/health")[1], pause_s=0.2)
        assert not list(folder.iterdir())
        assert_absent()

    def assert_absent():
        wait_until(lambda: "process 1 has no data folder" in service.get("/health")[1], pause_s=0.2)
        assert service.get("/health/ready")[0] == 503
        assert 'process_up{node_id="1000101",process="1"} 0.0' in service.get("/metrics")[1]

    fill_two_processes(service)
    assert service.stop() == 0
    folder = service.data / "processes/1"
    moved = folder.rename(service.folder / "moved")
    folder.mkdir()
    service.start()
    wait_for_refusal()
    assert service.stop() == 0
    moved.replace(folder)
    folder.parent.rename(moved)  # without any folder, there is no supervisor either
    service.start()
    assert_absent()
    assert service.stop() == 0
    moved.rename(folder.parent)
    service.start()
    assert read_all(service.address, PARTITIONS) == [[b"kept"]] * PARTITIONS

    service.signal(1, signal.SIGSTOP)  # the disk disappears while the service runs
    folder.rename(moved)
    folder.mkdir()
    service.signal(1, signal.SIGKILL)
    wait_for_refusal()
    (folder / "START_EMPTY").touch()
    wait_until(lambda: any("another data directory" in e["event"] for e in service.log()))
    assert not (folder / "START_EMPTY").exists()


def test_the_only_host_resumes_after_a_repair(service):
    fill_two_processes(service)
    assert service.stop() == 0
    for tree in (service.data / "data", service.data / "processes/1/data"):
        with LSMTree.open(str(tree)) as data:
            data.put(repaired_key(ALL_PARTITIONS), b"", sync=True)  # as the start after a repair
    service.start()
    assert read_all(service.address, PARTITIONS) == [[b"kept"]] * PARTITIONS


def test_planned_stops_are_clean_and_quiet_under_any_init_system(service):
    service.prefix = ["bash", "-c", 'trap "" CHLD; exec "$@"', "init"]
    service.start("--processes", 2)
    with Admin(service.address) as admin:
        service.server.pause()  # so that process 1 stays down
        admin.alter_member(1000101, "restart")
        wait_until(lambda: any(e.state == "fenced" for e in admin.describe_cluster().members))
    service.server.resume()
    wait_until(lambda: any(each["event"] == "a broker has shut down" for each in service.log()))
    service.wait_settled(2)

    # The whole control group is signalled, and process 1 hears from the supervisor first.
    service.signal(0, signal.SIGSTOP)  # delays the end of process 1
    service.server.request_stop()
    time.sleep(0.2)  # makes that order likely; the stop is clean in any order
    for index, number in ((1, signal.SIGTERM), (0, signal.SIGTERM), (0, signal.SIGCONT)):
        with contextlib.suppress(ProcessLookupError):
            service.signal(index, number)
    assert service.stop() == 0


def test_taken_port_ends_the_start_and_adds_no_process(service):
    port = int(service.address.split(":")[1]) + 1
    with socket.create_server(("127.0.0.1", port)), pytest.raises(BrokerDiedError, match=str(port)):
        service.start("--processes", 2)
    assert service.server.wait_for_exit(60) == 1
    assert not (service.data / "processes").exists()
