"""The source restarts, loses records, changes its leaders and its topics during a copy."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from streambus_client import Admin
from streambus_protocol.kafka.messages.alter_partition_reassignments import (
    AlterPartitionReassignmentsRequest,
    ReassignablePartition,
    ReassignableTopic,
)
from tests.migrate.real.programs import (
    WAIT_S_MAX,
    call_admin,
    confluent,
    confluent_admin,
    consumer_of,
    create,
    partitions_of,
    produce,
)
from tests.support.kafka import KafkaBroker
from tests.support.kafka_client import KafkaClient
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from tests.migrate.cluster import MigrationRunner

pytestmark = pytest.mark.timeout(900)


def end_of(move: MigrationRunner, topic: str) -> int:
    with Admin(move.target) as admin:
        return admin.offsets(topic)[0].latest


def test_copier_survives_restart_and_stops_topic_that_lost_records(
    kafka: KafkaBroker, move: MigrationRunner, topic: str
) -> None:
    cut = f"{topic}-cut"
    create(move.source, topic, cut)
    segment = kafka.data / f"{cut}-0" / f"{0:020}.log"
    produce(move.source, cut, [b"kept"])
    size_bytes = segment.stat().st_size
    produce(move.source, cut, [b"lost"])
    move.move()
    with move.running("copy", "--topic", topic) as said:
        produce(move.source, topic, [b"before"])
        wait_until(lambda: end_of(move, topic) == 1)
        kafka.kill()
        os.truncate(segment, size_bytes)  # as a power cut does: Kafka does not sync
        wait_until(lambda: "Connect call failed" in said())
        assert "the source does not respond" in said()
        kafka.start()
        produce(move.source, topic, [b"after"])
        wait_until(lambda: end_of(move, topic) == 2)
    assert "the source has lost records" in move.run("verify", code=8)
    assert "the copy is ahead" in move.run("status")
    produce(move.source, cut, [b"another", b"history"])
    assert "was truncated in the source" in move.run("copy", "--until-caught-up", code=7)
    assert end_of(move, cut) == 2


def test_a_copier_follows_a_partition_to_a_new_broker_and_back(
    kafka: KafkaBroker, version: str, move: MigrationRunner, topic: str, tmp_path: Path
) -> None:
    create(move.source, topic)
    move.move()
    joining = (
        "process.roles=broker\nnode.id=2\nlisteners=PLAINTEXT://127.0.0.1:{port}\n"
        f"controller.quorum.voters=1@127.0.0.1:{kafka.controller_port}\n"
    )

    def lead(node_id: int) -> bool:
        wanted = ReassignableTopic(topic, (ReassignablePartition(0, (node_id,)),))
        with KafkaClient(move.source) as client:
            client.ask(AlterPartitionReassignmentsRequest(topics=(wanted,)), 0)
        return bool(partitions_of(move.source, topic)[0].leader == node_id)

    with move.running("copy"), KafkaBroker(tmp_path, joining, version):
        wait_until(lambda: lead(2))
        produce(move.source, topic, [b"at 2"])
        wait_until(lambda: end_of(move, topic) == 1)
        wait_until(lambda: lead(1))
        produce(move.source, topic, [b"at 1"])
        wait_until(lambda: end_of(move, topic) == 2)
    move.run("cutover", "--quiet", "0")  # while Kafka may still list the dead broker


def test_changed_topics_stop_while_the_others_are_copied(move: MigrationRunner, topic: str) -> None:
    grown, again = f"{topic}-grown", f"{topic}-again"
    create(move.source, topic, grown, again)
    move.move()
    with move.running("copy") as said:
        produce(move.source, again, [b"old"])
        wait_until(lambda: end_of(move, again) == 1)
        call_admin(move.source, "create_partitions", [confluent_admin.NewPartitions(grown, 2)])
        call_admin(move.source, "delete_topics", [again])
        create(move.source, again)
        produce(move.source, again, [b"new"] * 3)
        wait_until(lambda: f"{grown} is stopped: it now has 2 partitions" in said())
        wait_until(lambda: f"{again} is stopped: it was deleted" in said())
        produce(move.source, topic, [b"goes on"])
        wait_until(lambda: end_of(move, topic) == 1)
    assert end_of(move, again) == 1


def test_a_group_is_followed_both_ways_but_not_beyond_the_end(
    move: MigrationRunner, topic: str
) -> None:
    create(move.source, topic, partitions=2)
    produce(move.source, topic, [b"v"] * 10)
    with closing(consumer_of(move.source, topic)) as consumer, Admin(move.target) as admin:

        def commit(offset: int) -> None:
            places = [confluent.TopicPartition(topic, *each) for each in ((0, offset), (1, 0))]
            consumer.commit(offsets=places, asynchronous=False)

        commit(0)
        move.move()
        for there, here in ((3, 3), (7, 7), (5, 5)):
            commit(there)
            move.run("groups")
            assert [each.offset for each in admin.describe_group(topic).partitions] == [here, 0]
        commit(99)
        assert "which ends at 10: reset the group" in move.run("cutover", "--quiet", "0", code=7)


def test_full_target_pauses_copy_until_space_is_free(
    move: MigrationRunner, topic: str, tmp_path: Path
) -> None:
    if (
        not shutil.which("unshare")
        or subprocess.run(["unshare", "-rm", "true"], check=False).returncode
    ):
        pytest.skip("a small disk needs a mount namespace")
    create(move.source, topic)
    produce(move.source, topic, [os.urandom(500_000)] * 200)
    move.target = f"127.0.0.1:{free_ports(1)[0]}"
    serve = [sys.executable, "-m", "streambus_client", "serve", "--data-dir", f"{tmp_path}/data"]
    small = ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs -o size=600m none "$0" && exec "$@"']
    with subprocess.Popen(
        [*small, tmp_path, *serve, "--listen", move.target, "--http", "off"]
    ) as broker:
        try:
            with Admin(move.target, request_timeout_ms=WAIT_S_MAX * 1000) as admin:
                admin.list_topics()
            move.make_plan()
            move.run("topics")
            ballast = Path(f"/proc/{broker.pid}/root{tmp_path}/ballast")
            with ballast.open("wb") as file:
                os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(ballast).free - 20_000_000)
            with move.running("copy") as said:
                wait_until(lambda: "or enlarge the disk" in said())
                ballast.unlink()
                wait_until(lambda: end_of(move, topic) == 200)
            assert move.verify()["records"] == 200
        finally:
            broker.kill()
