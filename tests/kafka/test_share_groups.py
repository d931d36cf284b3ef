"""Java's share consumer and the tools for share groups, unchanged."""

from __future__ import annotations

from collections import Counter

import confluent_kafka
import pytest

from tests.kafka.conftest import ON_REQUEST, Site, java
from tests.kafka.stock_tools import TOOLS
from tests.kafka.test_tools import run_tool

pytestmark = ON_REQUEST


def start_member(site: Site, group: str, *options: str):
    return site.start(
        *java(), TOOLS["verifiable-share-consumer"], "--bootstrap-server", site.kafka, "--verbose",
        "--topic", "input", "--group-id", group, "--offset-reset-strategy", "earliest", *options,
    )  # fmt: skip


def deliveries(member) -> Counter[str]:
    return Counter(each["value"] for each in member.events("record_data"))


def is_finished(site: Site, group: str) -> bool:
    partitions = site.admin.describe_group(group).partitions
    return sum(each.offset or 0 for each in partitions) == len(site.fed)


@pytest.fixture
def tool(cluster):
    return lambda line: run_tool(line, "--bootstrap-server", cluster.kafka, folder=cluster.folder)


def test_members_finish_every_record_while_brokers_are_killed(cluster: Site) -> None:
    explicit = ("--acknowledgement-mode", "async", "--ack-pattern", "renew,accept")
    members = [start_member(cluster, "implicit"), start_member(cluster, "explicit", *explicit)]

    def progress() -> None:
        cluster.feed()
        cluster.feed()
        fed = set(cluster.fed)
        cluster.wait(lambda: all(deliveries(each).keys() == fed for each in members), "delivery")

    cluster.kill_each_broker(progress)
    cluster.wait(lambda: is_finished(cluster, "implicit"), "implicit acknowledgements")
    cluster.wait(lambda: is_finished(cluster, "explicit"), "explicit acknowledgements")


def test_each_type_of_acknowledgement(single: Site) -> None:
    for _ in range(4):
        single.feed()
    pattern = ("--acknowledgement-mode", "sync", "--ack-pattern", "renew,accept,release,reject")
    member = start_member(single, "g", *pattern)
    single.wait(lambda: deliveries(member) and is_finished(single, "g"), "every record")
    member.stop()
    counts = deliveries(member)
    assert [counts[each] for each in single.fed] == [2, 1, 5, 1] * 5
    assert {each["success"] for each in member.events("offsets_acknowledged")} == {True}


def test_large_compressed_and_transactional_batches(single: Site) -> None:
    for codec in ("none", "gzip", "snappy", "lz4", "zstd"):
        settings = {"compression.type": codec, "transactional.id": codec, "linger.ms": 1_000}
        producer = confluent_kafka.Producer({"bootstrap.servers": single.kafka, **settings})
        producer.init_transactions()
        producer.begin_transaction()
        for value in single.next_values(1_300):
            producer.produce("input", value)
        producer.commit_transaction()
    member = start_member(single, "g")
    single.wait(lambda: single.fed[-1] in deliveries(member), "the last record")
    assert deliveries(member) == Counter(single.fed)


def test_tools(cluster: Site, tool) -> None:
    for value in cluster.next_values(1_000):
        cluster.producer.submit("input", value.encode(), partition=0)
    cluster.producer.flush()
    member = start_member(cluster, "g")
    cluster.wait(lambda: deliveries(member) and is_finished(cluster, "g"), "every record")
    assert "g Stable" in tool("share-groups --list --state")
    assert "input:0,1,2" in tool("share-groups --describe --group g --members --verbose")
    assert "Stable 1" in tool("share-groups --describe --group g --state")
    member.stop()
    reset = "share-groups --reset-offsets --group g"
    assert "g input 0 0" in tool(f"{reset} --all-topics --to-earliest --execute")
    exported = tool(f"{reset} --topic input:0 --to-current --dry-run --export")
    assert exported == "input,0,0"
    (cluster.folder / "offsets.csv").write_text("input,0,100\n")
    tool(f"{reset} --from-file offsets.csv --execute")
    consume = "console-share-consumer --topic input --group g --max-messages 2"
    for attempt, first in enumerate((100, 102), 1):  # a close fails the attempts of its last poll
        printed = tool(f"{consume} --formatter-property print.delivery=true")
        assert printed == f"Delivery:{attempt} {first} Delivery:{attempt} {first + 1}"
    assert "g input 0 104 896" in tool("share-groups --describe --all-groups")
    measure = "share-consumer-perf-test --topic input --group g --timeout 120000"
    assert ", 896," in tool(f"{measure} --num-records 896")
    assert "input Successful" in tool("share-groups --delete-offsets --group g --topic input")
    assert "successful" in tool("share-groups --delete --group g")
    assert not cluster.admin.list_groups()
