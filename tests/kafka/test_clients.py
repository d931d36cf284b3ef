"""Clients in four languages read a log with markers, aborted records and gaps of compaction."""

from __future__ import annotations

import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from streambus_client import Consumer
from streambus_protocol import Codec, coordination_partition, kafka
from streambus_protocol.kafka.messages import describe_producers, describe_transactions
from tests.kafka.conftest import WAIT_S_MAX, Site, java, run
from tests.support.kafka import needs_toolchains
from tests.support.kafka_client import KafkaClient

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.timeout(1800)
GREETERS = Path(__file__).with_name("greeters")


def producer_for(site: Site, settings: dict[str, Any]) -> Any:
    library = pytest.importorskip("confluent_kafka")
    return library.Producer({"bootstrap.servers": site.kafka, **settings})


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """A broker whose topic ``input`` has been compacted, and then written in transactions."""
    flags = (
        "--retention-check-ms",
        "200",
        "--tail-cache-bytes",
        "0",
        "--producer-idle-ms-max",
        "1000",
    )
    with ExitStack() as stack:
        site = Site(stack, tmp_path_factory.mktemp("site"), 1, *flags)
        client = stack.enter_context(KafkaClient(site.kafka))
        site.admin.alter_topic(
            "input", config={"cleanup_policy": "compact", "max_compaction_lag_ms": "1"}
        )
        holed = kafka.encode_record_batch([b"kept", b"old"], [b"a", b"b"], base_timestamp_ms=0)
        assert client.produce("input", holed).error_code == 0
        site.producer.send("input", b"native", key=b"b")
        site.wait(lambda: client.read("input")[0].values == [b"kept"], "compaction")
        site.admin.alter_topic("input", config={"cleanup_policy": "delete", "retention_ms": "-1"})
        for value in ("aborted", "committed", "abandoned"):
            writer = producer_for(site, {"transactional.id": "writer"})
            writer.init_transactions()
            writer.begin_transaction()
            writer.produce("input", value, value)
            writer.flush()
            if value == "committed":
                writer.commit_transaction()
            elif value == "aborted":
                writer.abort_transaction()
        producer_for(site, {"transactional.id": "writer"}).init_transactions()
        del writer
        yield site


def greeter(client: str, folder: Path) -> tuple[str, ...]:
    """Fetch a client, and return the command of its quick start."""
    shutil.copytree(GREETERS, folder, dirs_exist_ok=True)
    if client == "java":
        return (*java(), "Greeter.java")
    if client == "franz-go":
        run("go", "mod", "init", "greeter", folder=folder)
        run("go", "get", "github.com/twmb/franz-go/pkg/kgo@v1.22.6", folder=folder)
        return ("go", "run", "greeter.go")
    if client == "kafkajs":
        run("npm", "install", "--no-audit", "--prefix", ".", "kafkajs@2.2.4", folder=folder)
        return ("node", "greeter.js")
    pytest.importorskip(client)
    return (sys.executable, "greeter.py", client)


@pytest.mark.filterwarnings("ignore:(open|read)_text is deprecated")
@pytest.mark.parametrize(
    "client",
    ["confluent_kafka", "kafka", "aiokafka"]
    + [pytest.param(name, marks=needs_toolchains) for name in ("java", "franz-go", "kafkajs")],
)
def test_quick_start_reads_transactions_and_gaps(site: Site, client: str, tmp_path: Path) -> None:
    command = greeter(client, tmp_path)
    for level, expected in {
        "read_committed": ["kept", "native", "committed"],
        "read_uncommitted": ["kept", "native", "aborted", "committed", "abandoned"],
    }.items():
        greeting = f"hello-{client}-{level}"
        read = run(*command, site.kafka, "input", level, greeting, folder=tmp_path).split()
        assert [value for value in read if not value.startswith("hello")] == expected
        assert read[-1] == greeting


@needs_toolchains
def test_old_librdkafka_compresses(site: Site) -> None:
    run("kcat", "-b", site.kafka, "-P", "-t", "output", "-z", "snappy", text="a" * 1000)
    with KafkaClient(site.kafka) as client:
        assert client.read("output")[0].header.codec == Codec.SNAPPY


@needs_toolchains
def test_java_and_librdkafka_continue_after_producer_expiry(site: Site) -> None:
    asked = describe_producers.DescribeProducersRequest(
        (describe_producers.TopicRequest("idle", (0,)),)
    )
    tool = "org.apache.kafka.tools.ConsoleProducer"
    command = (*java(), tool, "--bootstrap-server", site.kafka, "--topic", "idle")
    site.admin.create_topic("idle")
    writer = producer_for(site, {"enable.idempotence": True})
    with (
        KafkaClient(site.kafka) as client,
        subprocess.Popen(command, stdin=subprocess.PIPE, text=True) as console,
    ):

        def write_with_both(end: int) -> None:
            print("java", file=console.stdin, flush=True)
            writer.produce("idle", "librdkafka")
            writer.flush()
            site.wait(lambda: client.fetch("idle").high_watermark == end, "both records")

        write_with_both(2)
        site.wait(
            lambda: not client.ask(asked, 0).topics[0].partitions[0].active_producers, "expiry"
        )
        write_with_both(4)


@needs_toolchains
def test_tools_show_transactions_and_the_quorum(site: Site) -> None:
    def tool(name: str, *arguments: str) -> str:
        return run(
            *java(), f"org.apache.kafka.tools.{name}", "--bootstrap-server", site.kafka, *arguments
        )

    assert "writer" in tool("TransactionsCommand", "list")
    assert "Empty" in tool("TransactionsCommand", "describe", "--transactional-id", "writer")
    assert "input" not in tool("TransactionsCommand", "find-hanging", "--broker-id", "1")
    assert "LeaderId: 1" in " ".join(tool("MetadataQuorumCommand", "describe", "--status").split())


@needs_toolchains
def test_kafka_formatter_reads_committed_offsets(site: Site) -> None:
    tools, server = "org.apache.kafka.tools", ("--bootstrap-server", site.kafka)
    reset = ("--group", "shown", "--reset-offsets", "--topic", "input:0", "--to-offset", "1")
    run(*java(), f"{tools}.consumer.group.ConsumerGroupCommand", *server, *reset, "--execute")
    shown = run(
        *java(), f"{tools}.consumer.ConsoleConsumer", *server, "--topic", "__consumer_offsets",
        "--partition", str(coordination_partition("shown")), "--offset", "earliest",
        "--formatter", f"{tools}.consumer.OffsetsMessageFormatter", "--timeout-ms", "10000",
    )  # fmt: skip
    assert '{"group":"shown","topic":"input","partition":0}' in shown
    assert '"offset":1,' in shown
    assert "__consumer_offsets" in run(*java(), f"{tools}.TopicCommand", *server, "--describe")


@needs_toolchains
def test_batches_in_flight_are_stored_once_while_leaders_die(cluster: Site) -> None:
    writer = producer_for(cluster, {"enable.idempotence": True, "batch.num.messages": 1})

    def feed() -> None:
        for value in cluster.next_values(30):
            writer.produce("output", value, value)

    def progress() -> None:
        cluster.feed_until_caught_up(feed)
        feed()  # in flight at the kill

    cluster.kill_each_broker(progress)
    assert writer.flush(WAIT_S_MAX) == 0
    cluster.expect(cluster.fed)


@needs_toolchains
def test_franz_go_resumes_after_an_election(cluster: Site, tmp_path: Path) -> None:
    """It checks the committed leader epoch with the new leader, and must not be set back."""
    cluster.admin.create_topic("one", partitions=1, replication_factor=3)
    command = greeter("franz-go", tmp_path)
    leader = cluster.admin.describe_topic("one").partitions[0].leader
    arguments = (cluster.kafka.split(",")[leader % 3], "one", "read_committed", "hello")
    cluster.producer.send("one", b"first")
    assert run(*command, *arguments, folder=tmp_path).split() == ["first", "hello"]
    cluster.producer.send("one", b"before")
    cluster.servers[leader].kill()
    cluster.producer.send("one", b"after")
    assert run(*command, *arguments, folder=tmp_path).split() == ["before", "after", "hello"]


@needs_toolchains
def test_commit_survives_its_coordinator_and_its_leader(cluster: Site) -> None:
    """Both die between the decision and the marker."""
    cluster.admin.create_topic("lone", partitions=3, replication_factor=1)
    writer = producer_for(cluster, {"transactional.id": "w", "transaction.timeout.ms": 900_000})
    writer.init_transactions()
    coordinator = cluster.coordinator_of("w")
    leaders = [each.leader for each in cluster.admin.describe_topic("lone").partitions]
    leader = next(each for each in leaders if each != coordinator)
    writer.begin_transaction()
    writer.produce("lone", "decided", partition=leaders.index(leader))
    writer.flush()
    cluster.servers[leader].kill()
    with pytest.raises(Exception, match="TIMED_OUT"):
        writer.commit_transaction(1)
    asked = describe_transactions.DescribeTransactionsRequest(("w",))
    with KafkaClient(cluster.kafka.split(",")[coordinator - 1]) as client:
        cluster.wait(
            lambda: "PrepareCommit" in client.ask(asked, 0).transaction_states[0], "the decision"
        )
    cluster.servers[coordinator].kill()
    cluster.servers[leader].start()
    producer_for(cluster, {"transactional.id": "w"}).init_transactions(WAIT_S_MAX)
    cluster.servers[coordinator].start()
    with Consumer(cluster.native, "lone", start="earliest", isolation="committed") as reader:
        assert [record.value for record in reader.poll(timeout=WAIT_S_MAX)] == [b"decided"]
