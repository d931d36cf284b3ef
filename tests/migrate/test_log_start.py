"""A copy follows its source's log start offset in both directions, unless a group is behind."""

import asyncio

import pytest

from streambus_client import Admin, TopicPartition
from streambus_migrate.checking.meter import Meter
from streambus_migrate.checking.verifier import PartitionResult, _Channel, _compare
from streambus_migrate.clusters import open_clusters
from streambus_migrate.copying.copier import Copier
from streambus_migrate.plan import read_plan
from streambus_migrate.switching.rollback import open_reverse_copies
from streambus_protocol import find_group_behind
from tests.migrate.cluster import fill
from tests.migrate.real.programs import producer_of
from tests.migrate.test_copy import delete_before
from tests.migrate.test_failing_closed import CUTOVER, target, transaction, values_of, write  # noqa: F401
from tests.migrate.test_whole_switch import offsets
from tests.support.kafka_client import KafkaClient
from tests.support.slices import full_only
from tests.support.waiting import wait_until

# ruff: noqa: F811 - `target` is an imported fixture
T = TopicPartition("t", 0)


@pytest.fixture
def old(source, move):
    """A copied topic of two records, which group g has read."""
    with Admin(source.address) as admin:
        admin.create_topic("t", partitions=1, config={"retention_ms": -1})
        write(source, b"0", b"1")
        admin.reset_group("g", {T: 2})
        move.move()
        move.run("groups")
        yield admin


@pytest.fixture
def new(target):
    with Admin(target.address) as admin:
        yield admin


def purge(broker, offset):
    with KafkaClient(broker.kafka_address) as client:
        delete_before(client, offset)


def with_clusters(move, work):
    async def run():
        plan = read_plan(move.plan)
        async with open_clusters(plan) as clusters:
            return await work(clusters, plan)

    return asyncio.run(run())


async def copy_back(clusters, plan):
    epoch = await clusters.checkpoints.claim("t")
    (copy,) = await open_reverse_copies(clusters, plan.included_topics[0])
    return await copy.copy_back(epoch, pytest.fail)


@pytest.mark.parametrize(
    ("in_source", "in_copy", "active", "expected"),
    [
        pytest.param({}, {}, "", None, id="no group"),
        pytest.param({"g": 20}, {"g": 12}, "", None, id="processed in the source"),
        pytest.param({"g": 9}, {"g": 9}, "", None, id="expired earlier"),
        pytest.param({"g": 20}, {}, "g", None, id="active on another topic"),
        pytest.param({"a": 20, "g": 19}, {}, "", "g", id="behind in the source"),
        pytest.param({"g": 3}, {"g": 9}, "", "g", id="moved to the copy"),
        pytest.param({"g": 20}, {"g": 12}, "g", "g", id="runs in both"),
    ],
)
def test_only_a_group_that_would_miss_records_stops_a_copy(in_source, in_copy, active, expected):
    assert find_group_behind(range(10, 20), in_source, in_copy, {active}) == expected


@pytest.mark.parametrize(
    "left",
    [pytest.param([b"3", b"4"], marks=full_only), [b"4"], []],
    ids=["batch", "record", "nothing"],
)
def test_cutover_skips_processed_records(source, target, client, move, old, new, left):
    write(source, b"2")
    fill(client, "t", 0, b"3", b"4")
    start = 5 - len(left)
    old.reset_group("g", {T: start})
    purge(source, start)
    move.run(*CUTOVER, "--dry-run")
    assert new.offsets("t")[0].earliest == 0
    assert f"the copy starts at {start}" in move.run(*CUTOVER)
    assert (values_of(target), offsets(new)) == (left, [start])
    move.verify()


def test_reader_of_the_copy_stops_it_until_the_remedy(source, target, move, old, new):
    new.reset_group("early", {T: 1})
    write(source, b"2", b"3")
    old.reset_group("g", {T: 4})
    purge(source, 3)
    for command in (*CUTOVER, "--dry-run"), ("copy", "--until-caught-up"):
        assert "group early has not read them" in move.run(*command, code=7)
    assert values_of(target) == [b"0", b"1"]
    old.reset_group("early", {T: 3})
    move.run("copy", "--until-caught-up")
    assert values_of(target) == [b"3"]


def test_retention_overtakes_a_first_copy_with_an_abandoned_group(source, target, move):
    with Admin(source.address) as admin:
        admin.create_topic("t", partitions=1)
        write(source, *[bytes(1000)] * 100, b"last")
        admin.reset_group("abandoned", {T: 0})
    purge(source, 1)
    move.make_plan()
    move.run("topics")

    async def copy(clusters, plan):
        copier = Copier(clusters, plan, plan.included_topics, bytes_per_s=2000)
        running = asyncio.create_task(copier.run(until_caught_up=True))
        while not (copier.copied_records or running.done()):
            await asyncio.sleep(0.01)
        purge(source, 100)
        await running
        return copier.stopped

    assert with_clusters(move, copy) == {}
    move.run(*CUTOVER)
    assert values_of(target) == [b"last"]


@pytest.mark.parametrize("side", ["source", "target"])
def test_comparison_continues_after_a_concurrent_deletion(move, old, side, request):
    move.run(*CUTOVER)
    result = PartitionResult("t", 0, start=0, stop=2)
    purge(request.getfixturevalue(side), 1)
    channel = _Channel("verify", Meter())
    with_clusters(move, lambda clusters, _: _compare(clusters, result, channel, compacts=False))
    assert (result.matches, result.start, result.records) == (True, 1, 1)


def test_rollback_skips_processed_records(source, target, move, old, new):
    move.run(*CUTOVER)
    write(target, b"2", b"3", b"4", b"5")
    new.reset_group("g", {T: 5})
    purge(target, 4)
    assert move.run("rollback").count("offsets 2 to 3, which Kafka lacks; no group needs") == 1
    assert values_of(source) == [b"0", b"1", b"4", b"5"]
    assert offsets(old) == [3]


def test_purge_of_records_that_were_copied_back_repeats_none(source, target, move, old, new):
    move.run(*CUTOVER)
    for value in b"2", b"4", b"6":  # a marker follows each
        with transaction(target, value):
            pass
    wait_until(lambda: len(values_of(target)) == 5)
    assert with_clusters(move, copy_back) == 3
    old.reset_group("stayed", {T: 4})
    assert "group stayed repeats up to" in move.run("groups", "--group", "stayed")
    new.reset_group("g", {T: 6})
    purge(target, 4)
    old.reset_group("late", {T: 2})
    assert "that the target has deleted" in move.run("groups", "--group", "late", code=7)
    old.reset_group("late", {T: 3})  # its next record has offset 4 on the target
    move.run("groups", "--group", "late")
    assert offsets(new, "late") == [4]
    move.verify()
    move.run("rollback")
    assert values_of(source)[offsets(old)[0] :] == [b"6"]


@pytest.mark.parametrize("by_hand", [False, True])
def test_group_that_passed_aborted_records_in_kafka_skips_none(
    source, target, move, old, new, by_hand
):
    if by_hand:
        new.alter_topic("t", config={"importing": None})
    move.run(*CUTOVER)
    write(target, b"2", b"3", b"4")
    producer = producer_of(source.kafka_address, transactional_id="forgotten")
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce("t", b"aborted")
    producer.flush()
    producer.abort_transaction()
    wait_until(lambda: old.offsets("t")[0].latest == 4 and len(values_of(source)) == 2)
    old.reset_group("late", {T: 4})
    move.run("groups", "--group", "late")
    assert offsets(new, "late") == [2]
