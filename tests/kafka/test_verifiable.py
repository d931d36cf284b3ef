"""Kafka's own verifiable tools lose and repeat nothing while brokers die."""

from __future__ import annotations

import pytest

from tests.kafka.conftest import ON_REQUEST, Site, java

pytestmark = ON_REQUEST
TOOLS = "org.apache.kafka.tools"


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_programs_continue_without_the_coordinator(cluster: Site, protocol: str) -> None:
    common = ("--bootstrap-server", cluster.kafka, "--topic", "input")
    seen = cluster.start(
        *java(), f"{TOOLS}.VerifiableConsumer", *common, "--group-id", "g",
        "--reset-policy", "earliest", "--verbose", "--group-protocol", protocol,
    ).events  # fmt: skip
    producer = cluster.start(
        *java(), f"{TOOLS}.VerifiableProducer", *common, "--throughput", "200", "--acks", "-1"
    )

    def read() -> set[str]:
        return {event["value"] for event in seen("record_data")}

    cluster.wait(lambda: len(read()) > 500, "records are read")
    cluster.servers[cluster.coordinator_of("g")].kill()
    before = len(read())
    cluster.wait(lambda: len(read()) > before + 1000, "it goes on")
    committed = len(seen("offsets_committed"))
    cluster.wait(lambda: len(seen("offsets_committed")) > committed, "commits")
    producer.stop()  # it never tries twice, so some of its records were refused
    acknowledged = {event["value"] for event in producer.events("producer_send_success")}
    assert acknowledged
    cluster.wait(lambda: acknowledged <= read(), "every acknowledged record")
    assert len(seen("partitions_assigned")) == 1, "its member never had to join again"


def test_transactional_message_copier_under_chaos(cluster: Site) -> None:
    """It aborts at random; brokers are killed, its coordinator freezes, and it is killed itself."""
    for value in cluster.next_values(20_000):
        cluster.producer.submit("input", value.encode(), key=value.encode(), partition=0)
    cluster.producer.flush()
    command = (
        *java(), f"{TOOLS}.TransactionalMessageCopier", "--broker-list", cluster.kafka,
        "--input-topic", "input", "--input-partition", "0", "--output-topic", "output",
        "--transactional-id", "copier", "--consumer-group", "copiers", "--enable-random-aborts",
        # The successor asks for its position before it fences the first. With offsets in an open
        # transaction, that waits for the timeout, which restarts when the coordinator moves.
        "--transaction-timeout", "20000",
    )  # fmt: skip
    copier = cluster.start(*command, "--transaction-size", "5")

    def progress() -> None:
        before = len(cluster.output())
        cluster.wait(lambda: len(cluster.output()) > before + 30, "the copier goes on")

    cluster.kill_each_broker(progress)
    cluster.wait(cluster.is_in_sync, "all replicas are in sync")
    frozen = cluster.servers[cluster.coordinator_of("copier")]
    frozen.pause()
    progress()
    frozen.resume()
    progress()
    copier.kill()
    successor = cluster.start(*command, "--transaction-size", "2000")
    cluster.wait(lambda: successor.process.poll() == 0, "the copier ends")
    cluster.expect(cluster.fed)
