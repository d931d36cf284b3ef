"""``streambus cluster elect-unclean`` succeeds only if the partition has a leader afterwards."""

import shutil

from streambus_broker.demo.cluster import local_addresses
from tests.releases.samples import Brokers, wait_for
from tests.support.command_line import streambus


def test_exit_code_says_whether_the_partition_has_a_leader(tmp_path):
    def elect(partition="0"):
        return streambus(
            "cluster", "elect-unclean", "t", partition, "--yes", address=brokers.address
        )

    with Brokers(tmp_path, local_addresses(3)) as brokers, brokers.start().admin() as admin:
        admin.create_topic("t", partitions=1, replication_factor=1)
        (holder,) = admin.describe_topic("t").partitions[0].replicas
        assert elect().returncode == 0
        assert elect("7").returncode == 5

        brokers.end("kill", holder)
        wait_for(lambda: b"no live replica" in elect().stderr, "the broker is fenced")
        assert elect().returncode == 1

        shutil.rmtree(tmp_path / str(holder))
        brokers.launch(holder)
        wait_for(lambda: elect().returncode == 0, "the empty replica is elected")
        with brokers.producer() as producer:
            assert producer.send("t", b"again").offset == 0
