"""A cutover or rollback checks everything first, and leaves nothing behind."""

import asyncio
import json

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, Consumer, Producer, TopicPartition
from streambus_client.errors import TopicIsImportingError
from streambus_migrate.clusters import open_clusters
from streambus_migrate.commands.copy import _copy_stranded
from streambus_migrate.errors import StoppedError
from streambus_migrate.plan import read_plan
from streambus_migrate.switching.cutover import Cutover
from streambus_migrate.switching.groups import should_copy_offset
from streambus_protocol import kafka
from tests.migrate.cluster import MigrationRunner
from tests.migrate.real.programs import read_all
from tests.support.line import Line
from tests.support.ports import free_ports
from tests.support.slices import full_only
from tests.support.waiting import wait_until

pytest.importorskip("crc32c", reason="the extra 'kafka' is not installed")

CUTOVER = ("cutover", "--quiet", "0")
A, B = TopicPartition("a", 0), TopicPartition("b", 0)


def write(broker, topic, *values, **options):
    with Producer(broker.address) as producer:
        for value in values:
            producer.send(topic, value, **options)


def offsets(admin, group="g"):
    return [each.offset for each in admin.describe_group(group).partitions]


def states(move):
    return [row["state"] for row in json.loads(move.run("status", "-o", "json"))["topics"]]


@pytest.fixture
def old(source, move):
    """Two copied topics of three records, and a group that has read one record of each."""
    with Admin(source.address) as admin:
        for name in "ab":
            admin.create_topic(name, partitions=1)
            write(source, name, b"0", b"1", b"2")
        admin.reset_group("g", {A: 1, B: 1})
        move.move()
        yield admin


@pytest.fixture
def new(target):
    with Admin(target.address) as admin:
        yield admin


def test_group_moves_with_all_its_topics_in_both_directions(source, target, move, old, new):
    assert "topics a, b belong with groups g" in move.make_plan()
    write(source, "b", b"not copied yet")
    old.reset_group("g", {B: 4})
    move.run(*CUTOVER, "--dry-run")
    assert (list(new.list_groups()), new.offsets("b")[0].latest) == ([], 3)
    move.run(*CUTOVER, "--topic", "a")
    assert (offsets(new), states(move)) == ([1, 4], ["cut over", "copying"])
    new.reset_group("g", {A: 0})  # a replay, which both later switches must keep
    move.run(*CUTOVER)
    write(target, "b", b"only here")
    new.reset_group("late", {A: 2, B: 5})
    move.run("rollback", "--dry-run")
    assert [each.name for each in old.list_groups()] == ["g"]
    move.run("rollback", "--topic", "a")
    assert (offsets(old), offsets(old, "late")) == ([0, 4], [2, 4])
    move.run("rollback")
    assert offsets(old, "late") == [2, 5]


def test_one_active_group_keeps_every_topic_from_switching(source, move, old, new):
    def refuse(command, state):
        with Consumer(source.address, "b", group="g") as consumer:
            wait_until(lambda: consumer.poll(timeout=0.1) or old.describe_group("g").members)
            for options in ((), ("--dry-run",)):
                assert "group g" in move.run(*command, *options, code=7)
        assert states(move) == [state] * 2
        move.run(*command)

    old.reset_group("g", {A: None, B: 3})
    refuse(CUTOVER, "copying")
    new.reset_group("g", {B: 0})
    refuse(["rollback"], "cut over")


def test_a_moving_group_blocks_the_cutover_whatever_its_members_subscribe_to(source, move, old):
    """Kafka hides the subscriptions during a rebalance, so they cannot clear a group."""
    old.create_topic("unplanned", partitions=1)
    with Consumer(source.address, "unplanned", group="g") as consumer:
        wait_until(lambda: consumer.poll(timeout=0.1) or old.describe_group("g").members)
        assert "group g still reads from the source" in move.run(*CUTOVER, code=7)
    old.delete_topic("unplanned")  # `status` would warn of it
    assert states(move) == ["copying"] * 2


def test_commit_without_members_during_the_cutover_blocks_it(move, old):
    def commit(message):  # as a consumer with manual assignment does
        if "records are the same" in message:
            old.reset_group("g", {A: 2})

    async def cut_over():
        plan = read_plan(move.plan)
        async with open_clusters(plan) as clusters:
            return await Cutover(clusters, plan, commit).run(plan.included_topics, (), 0)

    [problem] = asyncio.run(cut_over())
    assert "group g still reads from the source" in str(problem)
    assert states(move) == ["copying"] * 2


def test_rewind_on_the_target_before_the_switch_is_undone(move, old, new):
    move.run("groups")
    new.reset_group("g", {A: 0})
    move.run(*CUTOVER)
    assert offsets(new) == [1, 1]


@pytest.mark.parametrize(
    ("origin", "destination", "last_copied", "expected"),
    [
        pytest.param(3, None, 3, True, id="expired at the destination"),
        pytest.param(9, 5, 3, True, id="further at the origin"),
        pytest.param(5, 9, 3, False, id="further at the destination"),
        pytest.param(3, 9, None, False, id="moved by an earlier release"),
    ],
)
def test_offset_of_a_group_that_changed_on_both_sides(origin, destination, last_copied, expected):
    assert should_copy_offset(origin, destination, last_copied) is expected


def test_settings_follow_the_source_unless_the_operator_chose_them(move, old, new):
    keys = ["retention_ms", "retention_bytes", "delete_retention_ms", "min_compaction_lag_ms"]

    def values():
        return [int(new.describe_topic("a").config[key]) for key in keys]

    old.alter_topic("a", config=dict.fromkeys(keys, 7_000_000) | {"flush_ms": 5})
    move.make_plan()
    text = move.plan.read_text().replace("retention_bytes = 7", "retention_bytes = 8")
    move.plan.write_text(text.replace("min_compaction_lag_ms = 7000000", ""))
    move.run("topics")
    assert values() == [7_000_000, 8_000_000, 7_000_000, 0]
    new.alter_topic("a", config={"delete_retention_ms": 1})
    move.make_plan()  # a new plan does not undo the choices
    assert "keeps retention_bytes=8000000" in move.run("topics")
    old.alter_topic("a", config=dict.fromkeys(keys, 9_000_000) | {"flush_ms": None})
    assert "b: keeps" not in move.run(*CUTOVER)
    move.run("topics")
    assert values() == [9_000_000, 8_000_000, 1, 0]
    assert new.describe_topic("a").config_sources["flush_ms"] != "topic"
    assert "its retention_bytes=9000000" in move.run("rollback", "--dry-run")


def test_plan_of_a_release_follows_kafka_only_where_it_keeps_more(move, old, new):
    move.plan.write_text(move.plan.read_text().rpartition("[[topics]]")[0])
    new.delete_topic("_migration")
    for name in "ab":
        old.alter_topic(name, config={"retention_ms": 9_000_000})
    longer = {"delete_retention_ms": 10**10, "min_compaction_lag_ms": 9}
    old.alter_topic("a", config=longer)
    new.alter_topic("a", config={"min_compaction_lag_ms": 1})
    assert "although Kafka has 9000000" in move.run(*CUTOVER, "--topic", "a")
    assert [int(new.describe_topic("a").config[each]) for each in longer] == [10**10, 1]
    move.make_plan()
    assert move.run("topics").count("set retention_ms=9000000") == 1


@pytest.mark.parametrize("by_hand", [False, pytest.param(True, marks=full_only)])
def test_records_left_in_kafka_are_named_and_brought_over_once(
    source, target, move, old, new, by_hand
):
    with pytest.raises(TopicIsImportingError, match="migrate cutover"):
        write(target, "a", b"too early")
    if by_hand:
        new.alter_topic("a", config={"importing": None})
        assert "group g has offsets of a only in Kafka" in move.run("verify", code=8)
    move.run(*CUTOVER, "--topic", "a")
    assert offsets(new) == [1, 1]
    write(target, "a", b"x", b"y", b"z")
    write(source, "a", b"3", b"4", headers=[("h", None)], timestamp_ms=7)
    for command in (["status"], ["verify"], ["copy", "--until-caught-up"], CUTOVER):
        assert "offsets 3 to 4 of a[0]" in move.run(*command, code=8)
    old.reset_group("g", {A: 5})
    move.run("groups")
    assert offsets(new) == [3, 1], "the group has not read x and y"
    move.run("copy", "--stranded")
    write(source, "a", b"5")
    move.run("copy", "--stranded")
    assert "no record is stranded" in move.run("copy", "--stranded")
    assert [each.name for each in new.list_groups()] == ["g"]
    move.run("verify")
    records = read_all(target.address, "a")
    assert b"".join(each.value for each in records) == b"012xyz345"
    assert (records[6].timestamp[1], records[6].headers) == (7, [("h", None)])


def test_simultaneous_commands_copy_stranded_records_once(source, target, move, old):
    async def race():
        commands = (_copy_stranded(str(move.plan), []) for _ in range(2))
        return await asyncio.gather(*commands, return_exceptions=True)

    move.run(*CUTOVER)
    for name in "ab":
        write(source, name, b"3", b"4")
    assert all(each == 0 or isinstance(each, StoppedError) for each in asyncio.run(race()))
    for name in "ab":
        assert b"".join(each.value for each in read_all(target.address, name)) == b"01234"


def test_stranded_record_does_not_replace_a_newer_value(source, target, move, old, new):
    with move.running("copy") as said:
        write(source, "a", b"3")
        wait_until(lambda: new.offsets("a")[0].latest == 4)
        move.run(*CUTOVER)
        for key in (b"k", b"other"):
            write(source, "a", b"v2", key=key, timestamp_ms=2)
        wait_until(lambda: "Kafka is ahead: offsets 4 to" in said())
        assert "is stopped" not in said()
    new.alter_topic("a", config={"cleanup_policy": "compact"})
    write(target, "a", b"v3", key=b"k", timestamp_ms=3)
    assert "1 left out" in move.run("copy", "--stranded")
    write(source, "a", b"v4", key=b"other", timestamp_ms=1)  # Kafka's own order counts
    move.run("copy", "--stranded")
    values = {each.key: each.value for each in read_all(target.address, "a") if each.key}
    assert values == {b"k": b"v3", b"other": b"v4"}


def test_records_that_cannot_be_brought_over_yet_are_named(source, target, move, old, new):
    def is_named(problem):
        return all(problem in move.run(*each, code=8) for each in (["status"], ["verify"], bring))

    bring = ("copy", "--stranded")
    move.run(*CUTOVER)
    confluent = pytest.importorskip("confluent_kafka")
    options = {"transactional.id": "late", "transaction.timeout.ms": 600_000}
    producer = confluent.Producer({"bootstrap.servers": source.address, **options})
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce("a", b"3")
    producer.flush()
    assert is_named("a[0] has an open transaction at offset 3")
    producer.commit_transaction()
    wait_until(lambda: len(read_all(source.address, "a")) == 4)
    old.alter_topic("a", partitions=2)
    move.run(*bring)  # an empty partition strands nothing
    write(source, "a", b"4", partition=1)
    assert is_named("a[1] exists only there")
    new.alter_topic("a", partitions=2)
    move.run(*bring)
    wait_until(lambda: [len(read_all(target.address, "a", n)) for n in (0, 1)] == [4, 1])
    old.delete_topic("b")
    old.create_topic("b", partitions=1)
    move.run("status")
    write(source, "b", b"0")
    assert is_named("b[0] was created again")


@pytest.mark.parametrize("policy", ["delete", "compact"])
def test_cutover_reads_only_what_verify_has_not_compared(tmp_path, target, policy):
    front, back = free_ports(2)
    address, fetched = f"127.0.0.1:{front}", []

    def record_fetch(data):
        if data[4:6] == b"\0\1" and b"streambus-migrate" in data:
            for topic in kafka.decode_request(data[4:]).topics:
                fetched.extend(each.fetch_offset for each in topic.partitions)

    with (
        EmbeddedBroker(kafka_listen=f"127.0.0.1:{back}", kafka_advertise=address) as source,
        Line(rtt_ms=1) as line,
        Admin(source.address) as admin,
    ):
        line.proxy(source.kafka_address, front)
        admin.create_topic("a", partitions=1, config={"cleanup_policy": policy})
        write(source, "a", *[b"old"] * 30, key=b"k")
        move = MigrationRunner(tmp_path, address, target.address)
        move.move()
        move.run("verify")
        write(source, "a", b"new", key=b"k")
        line.drops = record_fetch
        assert "31 records are the same" in move.run(*CUTOVER)
        write(target, "a", b"newer", key=b"k")
        move.run("rollback")
    assert min(fetched) > 10


def test_tombstone_missed_after_verify_blocks_the_cutover(tmp_path, target):
    with EmbeddedBroker(retention_check_ms=100) as source, Admin(source.address) as admin:
        admin.create_topic("a", partitions=1, config={"cleanup_policy": "compact"})
        with Producer(source.address) as producer:
            for number in range(30):
                producer.send("a", b"v", key=b"%d" % number)
        move = MigrationRunner(tmp_path, source.address, target.address)
        move.move()
        move.run("verify")
        write(source, "a", None, key=b"0")
        write(source, "a", b"v", key=b"last")
        admin.alter_topic("a", config={"delete_retention_ms": 1, "max_compaction_lag_ms": 1})
        wait_until(lambda: len(read_all(source.address, "a")) == 30, "compaction")
        for _ in range(2):
            assert "offset 0 is in the copy alone" in move.run(*CUTOVER, code=7)
