"""Share groups are not migrated, and every step says so."""

import pytest

from streambus_client import Admin, Producer, TopicPartition
from streambus_migrate.commands.terminal import EXIT_PARTIAL
from tests.migrate.cluster import MigrationRunner

pytest.importorskip("crc32c", reason="the extra 'kafka' is not installed")


def test_plan_cutover_and_rollback_report_share_groups(tmp_path, source, target):
    with (
        Admin(source.address) as theirs,
        Producer(source.address) as producer,
        Admin(target.address) as ours,
    ):
        theirs.create_topic("t", partitions=1)
        producer.send("t", b"job")
        theirs.create_queue("mail", "t")
        move = MigrationRunner(tmp_path, source.kafka_address, target.address)
        assert "share group mail is not migrated" in move.make_plan()
        move.move()
        assert "share group mail is not migrated" in move.run("cutover", "--quiet", "0")
        ours.create_queue("new", "t")
        ours.reset_group("new", {TopicPartition("t", 0): 1})
        assert "share group new is not moved back" in move.run("rollback", code=EXIT_PARTIAL)
        assert [each.name for each in theirs.list_groups()] == ["mail"]
