"""Running clients, security, backups and links across a recovery, on real sockets."""

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, Producer
from streambus_client.errors import NotAllowedError, WrongClusterError
from tests.broker.backup.test_restore_running_clients import kafka, kafka_producer
from tests.broker.conftest import config_for
from tests.broker.secured import Certificates
from tests.cluster.conftest import Cluster
from tests.recovery.support import run_recover
from tests.support.backups import ran, saved
from tests.support.ports import free_ports
from tests.support.waiting import wait_until
from tests.transactions.test_kafka import WAIT_S_MAX, values


def test_running_producers_are_fenced(tmp_path):
    native_port, kafka_port = (f"127.0.0.1:{port}" for port in free_ports(2))
    config = config_for(tmp_path, listen=native_port, kafka_listen=kafka_port)
    with Producer(native_port) as native:
        with EmbeddedBroker(config) as old:
            ran(old, "topic", "create", "t")
            native.send("t", b"a")
            writer = kafka_producer(old, "shop")
            writer.begin_transaction()
            writer.produce("t", b"open")
            assert writer.flush(WAIT_S_MAX) == 0
        assert run_recover(tmp_path, "--force")["fenced_transactional_ids"] == ["shop"]
        with EmbeddedBroker(config) as new:
            with pytest.raises(WrongClusterError, match="restart this client"):
                native.send("t", b"refused")
            with pytest.raises(kafka.KafkaException):
                writer.commit_transaction(WAIT_S_MAX)
            writer = kafka_producer(new, "shop")
            writer.begin_transaction()
            writer.produce("t", b"b")
            writer.commit_transaction(WAIT_S_MAX)
            wait_until(lambda: values(new, "t") == [b"a", b"b"])
            del writer


def test_certificates_and_grants_stay_valid(tmp_path):
    certificates, cluster = Certificates(tmp_path), Cluster(tmp_path, free_ports(2))
    folders = {each: certificates.broker(each) for each in (1, 2)}
    root, shop = certificates.broker_as_client(1), certificates.user("shop")
    try:
        for each, folder in folders.items():
            cluster.start(each, cluster.config(each, security=folder))
        cluster.wait_ready()
        with Admin(cluster.bootstrap, security=root) as admin:
            admin.create_topic("orders")
            admin.create_topic("wages")
            admin.alter_grants("shop", add=["write orders"])
        cluster.stop_all()
        run_recover(tmp_path / "1")
        cluster.start(1, cluster.config(1, security=folders[1]))
        with Producer(cluster.bootstrap, security=shop) as producer:
            assert producer.send("orders", b"tea").offset == 0
            with pytest.raises(NotAllowedError):
                producer.send("wages", b"more")
        (tmp_path / "2").rename(tmp_path / "aside")
        cluster.start(2, cluster.config(2, security=folders[2]))
        cluster.wait_ready()
        assert cluster.broker(2).quorum.cluster_id == cluster.broker(1).quorum.cluster_id
    finally:
        cluster.stop_all()


def test_the_former_backup_stays_restorable_and_a_new_one_starts(tmp_path):
    former, later, config = tmp_path / "former", tmp_path / "later", config_for(tmp_path / "1")
    former.mkdir()
    later.mkdir()
    with EmbeddedBroker(config) as old, Producer(old.address) as producer:
        ran(old, "backup", "start", str(former))
        ran(old, "topic", "create", "t")
        producer.send("t", b"a")
        saved(old)
    assert str(former) in run_recover(tmp_path / "1", "--force")["warnings"][-1]
    with EmbeddedBroker(config) as new, Producer(new.address) as producer:
        producer.send("t", b"b")
        ran(new, "restore", str(former), "--topic", "t", "--as", "saved", "--yes")
        ran(new, "backup", "start", str(later))
        saved(new)
    with EmbeddedBroker(config_for(tmp_path / "restored")) as restored:
        ran(restored, "restore", str(later), "--yes")
        assert (values(restored, "t"), values(restored, "saved")) == ([b"a", b"b"], [b"a"])


def test_a_link_continues_after_a_recovery_of_either_end(tmp_path):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    west, east = config_for(tmp_path / "west", listen=address), config_for(tmp_path / "east")
    link = ("link", "create", "prod", "--from", address)

    def copied(target, value):
        with Producer(address) as producer, Admin(target.address) as admin:
            producer.send("t", value)
            wait_until(lambda: "t" in [each.name for each in admin.list_topics()])
        wait_until(lambda: value in values(target, "t"))

    with EmbeddedBroker(west) as source:
        ran(source, "topic", "create", "t")
        with EmbeddedBroker(east) as target:
            ran(target, *link)
            copied(target, b"a")
        run_recover(tmp_path / "east", "--force")
        with EmbeddedBroker(east) as target:
            copied(target, b"b")
    run_recover(tmp_path / "west", "--force")
    with EmbeddedBroker(west), EmbeddedBroker(east) as target:
        ran(target, "link", "delete", "prod", "--yes")
        ran(target, *link)
        copied(target, b"c")
        assert values(target, "t") == [b"a", b"b", b"c"]
