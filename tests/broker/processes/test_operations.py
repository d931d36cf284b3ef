"""An operator's procedures have the same outcome with one process and with two.

The slow tier runs a few of them with two processes; `hatch run drills` runs all with both counts.
"""

import contextlib
import json
import os
import re
import shutil
import socket
import ssl

import pytest

from streambus_broker import EmbeddedBroker
from streambus_broker.config.addresses import split_address
from streambus_broker.config.processes import process_node_id
from streambus_broker.demo.cluster import local_addresses
from streambus_broker.demo.server import BrokerDiedError
from streambus_client import Admin, Producer, Security, TopicPartition
from streambus_client.errors import BrokerError
from streambus_storage import LSMTree
from tests.broker.processes.service import (
    PARTITIONS,
    Service,
    checked_load,
    create_topic,
    read_all,
)
from tests.chaos.disk import SmallDisk, unavailable_reason
from tests.support.command_line import streambus
from tests.support.waiting import wait_until

drill = pytest.mark.skipif(not os.environ.get("STREAMBUS_TEST_DRILLS"), reason="hatch run drills")
pytestmark = pytest.mark.parametrize("count", [pytest.param(1, marks=drill), 2])


@pytest.fixture
def service(tmp_path):
    with Service(tmp_path / "original") as service:
        service.folder.mkdir()
        yield service


@pytest.fixture
def copy(tmp_path):
    with Service(tmp_path / "copy") as service:
        yield service


def command(service, *words, code=0):
    done = streambus(*map(str, words), address=service.address)
    assert done.returncode == code, done
    return done.stdout.decode()


def write(service, value, **options):
    with Producer(service.address, **options) as producer:
        for each in [producer.submit("t", value, partition=n) for n in range(PARTITIONS)]:
            each.result()


def fill(service, count, *flags):
    service.start("--processes", count, *flags)
    service.wait_settled(count)
    with Admin(service.address) as admin:
        create_topic(admin, brokers=count)
    write(service, b"old")


def assert_records(service, *values):
    assert read_all(service.address, PARTITIONS * len(values)) == [list(values)] * PARTITIONS


def wait_for_problems(service, holds=lambda codes: not codes):
    with Admin(service.address) as admin:
        wait_until(lambda: holds({e.code for e in admin.cluster_health().problems}), pause_s=0.3)


def assert_resumes(service):
    write(service, b"new")
    assert_records(service, b"old", b"new")
    wait_for_problems(service)


def last_directory(service, count):
    return service.data / "processes/1" if count > 1 else service.data


def test_secured_host_behind_a_port_mapping_moves_and_serves_records(service, count, tmp_path):
    command(service, "security", "init", "--data-dir", service.data, "--profile", tmp_path / "p")
    ca, *pair = (tmp_path / "p" / name for name in ("ca.crt", "client.crt", "client.key"))
    service.tls = ssl.create_default_context(cafile=ca)
    service.tls.load_cert_chain(*pair)
    service.start()
    with Admin(service.address, security=Security(ca, *pair)) as admin:
        admin.create_topic("t", partitions=PARTITIONS)
    write(service, b"old", security=Security(ca, *pair))
    assert service.stop() == 0

    def served():
        status, body = service.get("/v1/topics/t/records")
        return [each["value"] for each in json.loads(body)["records"]] if status == 200 else []

    [outside] = local_addresses(1, consecutive=2)
    host, port = split_address(outside)
    with socket.create_server((host, port)) as one, socket.create_server((host, port + 1)) as two:
        service.start("--processes", count, "--advertise", outside, "--http-api")
        service.wait_settled(count)
        wait_until(lambda: served() == ["old"] * PARTITIONS, pause_s=0.2)
        can_write = re.compile(r"^streambus_cluster_can_write\S* 1", re.MULTILINE)
        wait_until(lambda: can_write.search(service.get("/metrics")[1]), pause_s=0.2)
        assert_never_dialled(one, two)


def assert_never_dialled(*listeners):
    for each in listeners:
        each.setblocking(False)
        with pytest.raises(BlockingIOError):
            each.accept()


def test_snapshot_serves_on_other_ports_and_never_dials_the_original(service, copy, count):
    fill(service, count)
    service.kill()
    shutil.copytree(service.data, copy.data)
    host, port = split_address(service.address)
    with socket.create_server((host, port)) as one, socket.create_server((host, port + 1)) as two:
        copy.start()
        assert_resumes(copy)
        assert_never_dialled(one, two)
    assert not [each for each in copy.log() if "already here" in each["event"]]


def test_restart_is_refused_while_the_settings_are_wrong(service, count):
    settings = service.folder / "broker.toml"
    settings.touch()
    service.start("--processes", count, "--config", settings)
    service.wait_settled(count)
    with Admin(service.address) as admin:
        last, path = count - 1, '"/dev/null/log"'
        for index, key, value in (
            (0, "log_levle", 1),
            (last, "log_file", path),
            (last, "node_id", 2),
        ):
            settings.write_text(f"{key} = {value}")
            with pytest.raises(BrokerError, match=f"keeps running.*{key}"):
                admin.alter_member(process_node_id(1, index), "restart")
    wait_for_problems(service)
    assert "broker stopped" not in [each["event"] for each in service.log()]


@drill
def test_restart_and_kill_under_load_lose_nothing(service, count):
    settings = service.folder / "broker.toml"
    settings.touch()
    service.start("--processes", count, "--config", settings)
    with Admin(service.address) as admin:
        create_topic(admin, brokers=count)
    with checked_load(service.address) as advance:
        settings.write_text('rack = "new"')
        command(service, "cluster", "restart")
        with Admin(service.address) as admin:
            assert {each.rack for each in admin.describe_cluster().members} == {"new"}
        advance()
        service.kill()
        service.start()


@drill
def test_repair_loses_only_the_damaged_records(service, count):
    fill(service, count)
    value = os.urandom(50_000)
    with Admin(service.address) as admin, Producer(service.address) as producer:
        admin.create_topic("damaged", partitions=1)
        replicas = [process_node_id(1, index) for index in range(count)]  # as during a move
        admin.reassign({TopicPartition("damaged", 0): replicas})
        wait_until(lambda: len(admin.describe_topic("damaged").partitions[0].in_sync) == count)
        for each in (b"first", value, b"last"):
            producer.send("damaged", each)
    assert service.stop() == 0
    folder = last_directory(service, count) / "data"
    with LSMTree.open(str(folder)) as tree:
        tree.flush()
    [table] = [each for each in folder.glob("*.sst") if value[-20:] in each.read_bytes()]
    table.write_bytes(table.read_bytes().replace(value[-20:], bytes(20)))
    command(service, "storage", "repair", folder, code=8)
    service.start()
    assert_resumes(service)


@drill
@pytest.mark.parametrize("is_copied", [False, True])
def test_recover_keeps_tiered_records(service, copy, count, tmp_path, is_copied):
    def wait_offloaded(end):
        def sizes():
            return [
                (each.end_offset, each.local_bytes) for each in admin.describe_tiering().partitions
            ]

        with Admin(service.address) as admin:
            wait_until(lambda: sizes() == [(end, 0)] * PARTITIONS, pause_s=0.5)

    flags = "--tier-segment-bytes", 1, "--tier-local-delay-ms", 0, "--retention-check-ms", 500
    store = tmp_path / "tier"
    store.mkdir()
    fill(service, count, *flags)
    command(service, "tier", "start", store)
    command(service, "topic", "alter", "t", "-c", "local_retention_ms=1")
    wait_offloaded(1)
    service.kill()
    if is_copied:
        shutil.copytree(service.data, copy.data)
        service = copy
    assert "tier start" in command(service, "recover", service.data, "--force", "--yes")
    service.start(*flags)
    assert_records(service, b"old")
    if is_copied:
        assert b"--take-over" in streambus("tier", "start", str(store), address=copy.address).stderr
    command(service, "tier", "start", store, *["--take-over"] * is_copied)
    assert_resumes(service)
    wait_offloaded(2)
    assert_records(service, b"old", b"new")
    command(service, "tier", "verify")


@drill
def test_backup_restores_into_a_new_host(service, copy, count, tmp_path):
    store = tmp_path / "backup"
    store.mkdir()
    fill(service, count)
    command(service, "backup", "start", store)
    with Admin(service.address) as admin:
        wait_until(lambda: admin.backup_status().last_ms, pause_s=0.3)
    service.kill()
    copy.start("--processes", count)
    command(copy, "restore", store, "--yes")
    assert_resumes(copy)


@drill
@pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "")
def test_full_disk_serves_reads_across_a_kill_and_resumes(service, count):
    with contextlib.closing(SmallDisk(service.data, 128 << 20)) as disk, service:
        fill(service, count)
        disk.fill()
        wait_for_problems(service, lambda codes: "disk_full" in codes)
        assert_records(service, b"old")
        service.kill()
        disk.fill()
        service.start()
        assert_records(service, b"old")
        disk.empty()
        assert_resumes(service)


@drill
def test_host_with_its_own_cluster_does_not_join_another(service, count):
    fill(service, count)
    assert service.stop() == 0
    with EmbeddedBroker() as other:
        service.launch("--join", other.address)
        wait_until(lambda: "belongs to another one" in str(service.log()), pause_s=0.2)
        if count == 1:  # a cluster with further members only warns
            assert service.server.wait_for_exit(60) == 1
            service.server.stop()
            service.start()
    assert_resumes(service)


@drill
@pytest.mark.parametrize("older", ["meta", "meta data", "processes/1"])
def test_recover_joins_folders_that_were_copied_at_different_times(service, copy, count, older):
    fill(service, count)
    assert service.stop() == 0
    shutil.copytree(service.data, copy.data)
    service.start()
    command(service, "topic", "create", "later")
    assert service.stop() == 0
    for name in older.split() if count > 1 else older.replace("processes/1", "data").split():
        shutil.rmtree(service.data / name)
        shutil.copytree(copy.data / name, service.data / name)
    if count > 1 and "meta" in older:
        with pytest.raises(BrokerDiedError, match=r"streambus recover \S+ --force"):
            service.start()
        service.server.stop()
    elif count > 1:
        service.start()
        wait_for_problems(service, lambda codes: "partition_offline" in codes)
        assert service.stop() == 0
    command(service, "recover", service.data, "--force", "--yes")
    service.start()
    assert_resumes(service)
