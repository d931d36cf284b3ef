"""``streambus consume``: start position, stop position and output."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import pytest

from streambus_broker import BrokerConfig, EmbeddedBroker
from streambus_client import Admin, Consumer, Producer, TopicPartition
from streambus_client._cli._record_reader import batches_until
from streambus_client.errors import TopicNotFoundError
from tests.support.command_line import TIMEOUT_S, Done, end, start, streambus
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

NewTopic = Callable[..., str]

HOUR_MS = 3_600_000


def lines(done: Done) -> list[str]:
    assert done.returncode == 0, done.stderr
    return done.stdout.decode().splitlines()


@pytest.fixture
def timed(address: str, new_topic: NewTopic) -> str:
    """A topic with records of three hours ago, two, one, and now, over two partitions."""
    topic = new_topic(partitions=2)
    now_ms = int(time.time() * 1000)
    with Producer(address) as producer:
        for hours, partition in ((3, 0), (2, 1), (1, 0), (0, 1)):
            producer.send(
                topic, b"%d" % hours, partition=partition, timestamp_ms=now_ms - hours * HOUR_MS
            )
    return topic


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["-o", "-1", "-e"], {"1", "0"}),
        (["-o", "@-90m", "-e"], {"1", "0"}),
        (["-o", "beginning", "-e"], {"3", "2", "1", "0"}),
        (["--from-beginning", "-e"], {"3", "2", "1", "0"}),
        (["--until", "-90m"], {"3", "2"}),
        (["-o", "@-150m", "--until", "@-90m"], {"2"}),
        (["-o", "end", "-e"], set()),
    ],
)
def test_start_and_stop_positions(
    timed: str, address: str, arguments: list[str], expected: set[str]
) -> None:
    assert set(lines(streambus("consume", timed, *arguments, address=address))) == expected


def test_seconds_are_not_mistaken_for_milliseconds(timed: str, address: str) -> None:
    since = f"@{int(time.time()) - 5400}"  # as `date +%s` gives it
    read = streambus("consume", timed, "-o", since, "-e", address=address)
    assert set(lines(read)) == {"1", "0"}


def test_tail_returns_latest_records_across_partitions(timed: str, address: str) -> None:
    assert lines(streambus("consume", timed, "--tail", "3", "-e", address=address)) == list("210")
    assert lines(streambus("consume", timed, "--tail", "3", "-n", "2", address=address)) == list(
        "21"
    )
    assert lines(streambus("consume", timed, "-o", "-0", "-e", address=address)) == []
    follower = start("consume", timed, "--tail", "1", address=address)
    assert follower.stdout is not None
    assert follower.stdout.readline() == b"0\n"
    with Producer(address) as producer:
        producer.send(timed, b"new")
    assert follower.stdout.readline() == b"new\n", "without -e it goes on behind them"
    follower.send_signal(signal.SIGINT)
    assert end(follower).returncode == 130


def test_several_topics_and_patterns(address: str, new_topic: NewTopic) -> None:
    first, second = new_topic(), new_topic()
    for topic in (first, second):
        streambus("produce", topic, address=address, data=topic.encode() + b"\n")
    assert set(lines(streambus("consume", first, second, "-e", address=address))) == {first, second}
    pattern = f"{first[:-1]}[{first[-1]}]"
    assert lines(streambus("consume", pattern, "-e", address=address)) == [first]
    nothing = streambus("consume", "no-such-*", "-e", address=address)
    assert (nothing.returncode, nothing.stdout) == (5, b"")
    assert b"no-such-*" in nothing.stderr


def test_newly_matching_topic_is_read_from_beginning(address: str, new_topic: NewTopic) -> None:
    topic = new_topic()
    streambus("produce", topic, address=address, data=b"old\n")
    reader = start("consume", f"{topic}*", "-n", "2", address=address)
    assert reader.stdout is not None
    assert reader.stdout.readline() == b"old\n"
    with Admin(address) as admin:
        admin.create_topic(f"{topic}-new")
    streambus("produce", f"{topic}-new", address=address, data=b"new\n")
    assert end(reader).stdout == b"new\n"


@pytest.mark.parametrize("option", [["-o", "json"], ["--output", "json"]])
def test_json_is_one_document(option: list[str], timed: str, address: str) -> None:
    read = streambus("consume", timed, "-e", *option, address=address)
    assert {row["value"] for row in json.loads(read.stdout)} == {"3", "2", "1", "0"}
    empty = streambus("consume", timed, "-e", "-o", "end", *option, address=address)
    assert json.loads(empty.stdout) == []


@pytest.mark.parametrize(
    ("stop", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, -signal.SIGTERM)]
)
def test_interrupted_json_array_stays_valid(
    stop: int, code: int, timed: str, address: str, tmp_path: Path
) -> None:
    path = tmp_path / "records.json"
    command = [sys.executable, "-m", "streambus_client", "-b", address, "consume", timed]
    with path.open("wb") as file:
        reader = subprocess.Popen([*command, "-o", "json"], stdout=file)
    deadline = time.monotonic() + TIMEOUT_S
    while path.read_bytes().count(b"value") < 4:
        assert time.monotonic() < deadline
        time.sleep(0.01)
    reader.send_signal(stop)
    assert reader.wait(TIMEOUT_S) == code
    assert len(json.loads(path.read_bytes())) == 4


@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.parametrize(
    ("stop", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, -signal.SIGTERM)]
)
def test_signal_truncates_no_record_for_slow_reader(
    stop: int, code: int, unbuffered: str, address: str, new_topic: NewTopic
) -> None:
    topic = new_topic()
    with Producer(address) as producer:
        producer.send(topic, b"x" * 500_000)  # more than a pipe holds
    command = [sys.executable, "-m", "streambus_client", "-b", address, "consume", topic]
    environment = os.environ | {"PYTHONUNBUFFERED": unbuffered}
    with subprocess.Popen(
        [*command, "-o", "json"], stdout=subprocess.PIPE, bufsize=0, env=environment
    ) as reader:
        assert reader.stdout is not None
        first = reader.stdout.read(1)
        reader.send_signal(stop)
        (record,) = json.loads(first + reader.communicate(timeout=TIMEOUT_S)[0])
    assert len(record["value"]) == 500_000
    assert reader.returncode == code


def test_a_terminated_member_leaves_its_group(timed: str, address: str) -> None:
    member = start("consume", timed, "-G", timed, address=address)
    assert member.stdout is not None
    assert member.stdout.readline()
    member.terminate()
    assert end(member).returncode == -signal.SIGTERM
    with Admin(address) as admin:
        assert admin.describe_group(timed).state == "empty"


def test_sigterm_ends_a_command_whose_reader_stalls(address: str, new_topic: NewTopic) -> None:
    topic = new_topic()
    with Producer(address) as producer:
        producer.send(topic, b"x" * 500_000)  # more than a pipe holds
    with start("consume", topic, "-o", "json", address=address) as reader:
        assert reader.stdout is not None
        assert reader.stdout.read(1) == b"["
        reader.terminate()
        assert reader.wait(TIMEOUT_S) == -signal.SIGTERM


def test_a_missing_value_may_be_written_as_null(address: str, new_topic: NewTopic) -> None:
    topic = new_topic()
    sent = streambus("produce", topic, "-k", ":", "-Z", address=address, data=b"alice:\n:x\n")
    assert sent.returncode == 0, sent.stderr
    read = streambus("consume", topic, "-e", "-Z", "-f", r"%k %s %S\n", address=address)
    assert lines(read) == ["alice NULL -1", "NULL x 1"]
    assert lines(streambus("consume", topic, "-e", "-Z", address=address)) == ["NULL", "x"]


def test_command_exits_when_pipe_reader_is_gone(address: str, new_topic: NewTopic) -> None:
    topic = new_topic()
    streambus("produce", topic, address=address, data=b"only\n")
    reader = start("consume", topic, address=address)  # without -e: it would wait forever
    assert reader.stdout is not None
    assert reader.stdout.readline() == b"only\n"
    reader.stdout.close()
    assert reader.wait(TIMEOUT_S) == 0
    assert reader.stderr is not None
    assert reader.stderr.read() == b""
    reader.stderr.close()
    assert reader.stdin is not None
    reader.stdin.close()


@pytest.mark.parametrize(
    "arguments",
    [
        ["-o", "-1", "-o", "start"],
        ["--tail", "1", "-o", "start"],
        ["--until", "+1h"],
        ["--until", "noon"],
        ["-o", "table"],
        ["--tail", "0"],
    ],
)
def test_conflicting_options_are_rejected(arguments: list[str]) -> None:
    done = streambus("consume", "t", *arguments, address="127.0.0.1:1")
    assert (done.returncode, done.stdout) == (2, b"")
    assert done.stderr.count(b"\n") == 1


def test_backup_and_restore_by_json_lines(
    address: str, new_topic: NewTopic, tmp_path: Path
) -> None:
    old, new = new_topic(partitions=3), new_topic(partitions=3)
    with Producer(address) as producer:
        for number in range(30):
            key = None if number % 3 == 0 else b"%d" % number
            value = None if number % 5 == 0 else b"\xff%d" % number
            headers = [("h", b"\x80"), ("h", None)] if number % 2 else None
            producer.submit(old, value, key=key, headers=headers, timestamp_ms=number * 1000)
    saved = streambus("consume", old, "-e", "-o", "jsonl", address=address).stdout
    path = tmp_path / "saved.jsonl"
    path.write_bytes(saved)
    loaded = streambus(
        *("produce", new, "-i", "jsonl", "--keep-partitions", str(path)), address=address
    )
    assert loaded.returncode == 0, loaded.stderr
    again = streambus("consume", new, "-e", "-o", "jsonl", address=address).stdout
    assert sorted(again.replace(new.encode(), old.encode()).splitlines()) == sorted(
        saved.splitlines()
    )


@pytest.fixture
def compacted(tmp_path: Path) -> Iterator[str]:
    """The address of a broker whose topic "prices" has gaps, and ends with a batch of its own."""
    config = BrokerConfig(
        data_dir=str(tmp_path / "data"),
        listen="127.0.0.1:0",
        http="off",
        retention_check_ms=20,
        tail_cache_bytes=0,  # which has the newest records as they were written
    )
    with EmbeddedBroker(config) as broker, Admin(broker.address) as admin:
        admin.create_topic("prices", config={"cleanup_policy": "compact"})
        with Producer(broker.address) as producer:
            for number in range(10):
                producer.send("prices", b"%d" % number, key=b"%d" % number)
            for number in range(300):
                producer.send("prices", b"%0100d" % number, key=b"often")
            with producer.transaction() as transaction:  # its marker ends the log
                transaction.send("prices", b"x" * 20_000, key=b"large")
        deadline = time.monotonic() + TIMEOUT_S
        while admin.offsets("prices")[0].latest < 312:
            assert time.monotonic() < deadline, "the marker is missing"
            time.sleep(0.01)
        while len(lines(streambus("consume", "prices", "-e", address=broker.address))) > 12:
            assert time.monotonic() < deadline, "nothing was compacted"
        yield broker.address


def test_tail_of_compacted_topic_counts_records_not_offsets(compacted: str) -> None:
    everything = ["consume", "prices", "-e"]
    found = lines(streambus(*everything, address=compacted))
    most = str(len(found) - 2)  # their offsets are further apart than that
    for place in (["-o", f"-{most}"], ["--tail", most]):
        assert lines(streambus(*everything, *place, address=compacted)) == found[2:]
    assert lines(streambus(*everything, "-o", "-1000", address=compacted)) == found


def test_end_is_reached_after_trailing_control_batch(compacted: str) -> None:
    looks = 0

    def look() -> None:
        nonlocal looks
        looks += 1
        assert looks < 20, "the end is behind the last record, and never reached"

    with Consumer(compacted, "prices", start="earliest") as consumer:
        ends = consumer.latest()
        last = [offset for found in batches_until(consumer, ends, look) for offset in found.offsets]
        consumer.seek("prices", 0, last[-1] + 1)
        assert consumer.positions() != ends
        assert list(batches_until(consumer, ends, look)) == []


def test_group_resumes(address: str, new_topic: NewTopic) -> None:
    topic = new_topic(partitions=2)
    everything = b"".join(b"%d:%d\n" % (number, number) for number in range(20))
    streambus("produce", topic, "-k", ":", address=address, data=everything)
    command = ["consume", topic, "--group", f"{topic}-readers"]
    first = lines(streambus(*command, "-n", "5", address=address))
    rest = lines(streambus(*command, "-e", address=address))
    assert (len(first), len(rest)) == (5, 15)
    assert sorted(map(int, first + rest)) == list(range(20))
    assert lines(streambus(*command, "-e", address=address)) == []
    described = streambus("group", "list", "-o", "json", address=address)
    assert f"{topic}-readers" in {each["group"] for each in json.loads(described.stdout)}
    assert streambus(*command, "--tail", "3", address=address).returncode == 2
    assert streambus("consume", "nowhere", "-G", "readers", address=address).returncode == 5


@pytest.mark.parametrize("new_records", [0, 5])
def test_reading_to_the_end_fails_when_the_topic_is_purged_meanwhile(
    new_records: int, address: str, new_topic: NewTopic
) -> None:
    topic = new_topic()
    streambus("produce", topic, address=address, data=b"old\n" * 3)
    with Consumer(address, topic, start="earliest", prefetch_bytes_max=0) as consumer:
        deadline = time.monotonic() + TIMEOUT_S

        def look() -> None:
            assert time.monotonic() < deadline, "it waits for the end of the deleted topic"

        batches = batches_until(consumer, dict.fromkeys(consumer.latest(), 4), look)
        assert list(next(batches).values) == [b"old"] * 3
        assert streambus("topic", "purge", topic, "-y", address=address).returncode == 0
        streambus("produce", topic, address=address, data=b"new\n" * new_records)
        with pytest.raises(TopicNotFoundError, match="before it was read to its end"):
            list(batches)


def test_an_offline_partition_delays_no_other() -> None:
    with EmbeddedBroker() as first, Admin(first.address) as admin:
        state = first.broker.node.state
        admin.create_topic("t", partitions=2, replication_factor=1)
        with Producer(first.address) as producer:
            producer.send("t", b"x", partition=0)
        with EmbeddedBroker(node_id=2, join=first.address):
            wait_until(lambda: len(state.live_brokers) == 2)
            admin.reassign({TopicPartition("t", 1): (2,)})
            wait_until(lambda: admin.describe_topic("t").partitions[1].replicas == (2,))
        wait_until(lambda: state.topics["t"].partitions[1].leader < 0)
        command = ("consume", "t", "--brokers", first.address)
        for place in ("--from-beginning", "--tail=1"):
            assert lines(streambus(*command, place, "--count=1")) == ["x"]
        incomplete = streambus(*command, "--exit", "--timeout=5")
        assert (bool(incomplete.returncode), incomplete.stdout) == (True, b"x\n")
