"""The round trips inside a hold depend neither on the topics nor on the groups.

They are counted as the longest chain of the command's requests that do not overlap. The proxy
acknowledges each hold before the command first asks, so that no count depends on timing.
"""

import asyncio
import itertools
import time
from contextlib import ExitStack, suppress
from contextvars import ContextVar

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, AsyncImporter, Producer, TopicPartition
from streambus_client._aio._pool import AsyncConnectionPool
from streambus_migrate.checkpoints import Checkpoints
from streambus_migrate.clusters import open_clusters
from streambus_migrate.copying.copier import Copier
from streambus_migrate.plan import read_plan
from streambus_migrate.source.connection import KafkaConnection
from streambus_migrate.source.inventory import high_watermarks
from streambus_migrate.switching.bypass import Forwarded
from streambus_migrate.switching.cutover import Cutover
from streambus_migrate.switching.hold import Readiness, Registration
from streambus_migrate.switching.rollback import Rollback
from streambus_protocol import FetchRequest
from tests.migrate.cluster import MigrationRunner
from tests.migrate.real.programs import read_all
from tests.migrate.test_switch_checks import member
from tests.migrate.test_whole_switch import CUTOVER, offsets, states, write
from tests.support.slices import sliced
from tests.support.waiting import wait_until

pytest.importorskip("crc32c", reason="the extra 'kafka' is not installed")

IS_COUNTED = ContextVar("is_counted", default=False)
LAST_HOLD = 3
"""A cutover's first two holds enclose the quiet period."""


class Migration:
    """Copied topics with lagging groups, and a proxy that writes just before each hold."""

    def __init__(self, folder, source, target, size, kind):
        topic_count, partition_count, group_count = size
        self.source, self.target, self.kind = source, target, kind
        self.names = [f"t{topic_count}.{number}" for number in range(topic_count)]
        self.partitions = [TopicPartition(x, n) for x in self.names for n in range(partition_count)]
        self.groups = [f"g{topic_count}.{number}" for number in range(group_count)]
        self.written_count = 0
        self.holds = []  # for each, the start and end of every request
        self.reads = []  # the partitions and offsets that the last hold has read on the target
        self.is_holding = False
        self.on_hold = lambda _number: None
        config = {"cleanup_policy": "compact"} if kind == "compacted" else {}
        with Admin(source.address) as admin:
            for name in self.names:
                admin.create_topic(name, partitions=partition_count, config=config)
            self.write(source)
            for number, group in enumerate(self.groups):
                admin.reset_group(group, dict.fromkeys(self.partitions[number::group_count], 0))
        self.move = MigrationRunner(folder, source.address, target.address, f"-tt{topic_count}.*")
        self.move.move()
        self.plan = read_plan(self.move.plan)

    def write(self, broker):
        self.written_count += 1
        with Producer(broker.address) as producer, Admin(broker.address) as admin:
            if self.kind != "transactional":
                for name, number in self.partitions:
                    producer.submit(name, b"v", key=b"k", partition=number)
                return
            before = self.ends(admin)
            with producer.transaction() as writing:
                for name, number in self.partitions:
                    writing.send(name, b"v", key=b"k", partition=number)
            wait_until(lambda: self.ends(admin) == [end + 2 for end in before], "the markers")

    def ends(self, admin):
        return [each.latest for name in self.names for each in admin.offsets(name)]

    def last_writes(self):
        offset = (self.written_count - 1) * (2 if self.kind == "transactional" else 1)
        return sorted((*tp, offset) for tp in self.partitions)

    def run(self, command, primary):
        """Run a command beside the proxy; return its result."""

        async def scenario(patch):
            async with open_clusters(self.plan) as ours, open_clusters(self.plan) as theirs:
                proxy = Registration(ours.checkpoints, self.plan)
                await proxy.read_holds(0)
                for kind, name in ((KafkaConnection, "request"), (AsyncConnectionPool, "call")):
                    patch.setattr(kind, name, self.counted(getattr(kind, name)))
                put = self.counted(theirs.checkpoints.put_each)

                async def put_and_acknowledge(values):
                    held = [x for key, x in values.items() if key.startswith("holds/")][:1]
                    if any(held) and not self.is_holding:
                        self.holds.append([])
                        self.reads = []
                        self.is_holding = True
                        self.write(primary)
                        self.on_hold(len(self.holds))
                    found = await put(values)
                    if held:
                        self.is_holding = any(held)
                        await asyncio.create_task(self.acknowledge(ours, proxy))
                    return found

                patch.setattr(theirs.checkpoints, "put_each", put_and_acknowledge)
                IS_COUNTED.set(True)
                try:
                    return await command(theirs)
                finally:
                    await proxy.close()

        self.holds = []
        with pytest.MonkeyPatch.context() as patch:
            return asyncio.run(scenario(patch))

    async def acknowledge(self, clusters, proxy):
        IS_COUNTED.set(False)
        await proxy.read_holds(0)
        ends = await high_watermarks(clusters.source, self.partitions)
        totals = {tp: Forwarded(end, 0, end) for tp, end in ends.items()}
        await proxy.acknowledge(totals, Readiness(self.names, {}, {}))

    def counted(self, request):
        async def count(*arguments, **options):
            is_counted = IS_COUNTED.get() and self.is_holding
            began = time.monotonic()
            message = getattr(arguments[:2][-1], "request", None)  # of a pool's `Call`
            if is_counted and isinstance(message, FetchRequest):
                self.reads += [each[:3] for each in message.partitions if each.topic in self.names]
            try:
                return await request(*arguments, **options)
            finally:
                if is_counted:
                    self.holds[-1].append((began, time.monotonic()))

        return count

    def round_trips(self):
        """Return the longest chain of any hold."""
        counts = []
        for requests in self.holds:
            count, reached = 0, 0
            for began, ended in sorted(requests, key=lambda each: each[1]):
                if began >= reached:
                    count, reached = count + 1, ended
            counts.append(count)
        return max(counts)

    def cut_over(self):
        async def command(clusters):
            cutover = Cutover(clusters, self.plan, lambda _: None)
            return await cutover.run(self.plan.included_topics, (), 0)

        return [str(problem) for problem in self.run(command, self.source)]

    def roll_back(self):
        async def command(clusters):
            rollback = Rollback(clusters, self.plan, lambda _: None, accept_loss=False)
            await rollback.check(self.plan.included_topics)
            rows = await rollback.copy_back()
            await rollback.move_groups()
            assert not rollback.problems
            return [row["brought back"] for row in rows]

        return self.run(command, self.target)


@pytest.mark.parametrize(
    ("kind", "size"),
    [
        ("plain", sliced(ci=(12, 3, 12), full=(100, 3, 50))),
        ("transactional", (12, 3, 12)),
        ("compacted", (12, 3, 12)),
    ],
)
def test_round_trips_of_a_hold_do_not_grow(tmp_path, source, target, kind, size):
    counts = []
    for each in ((1, 1, 1), size):
        migration = Migration(tmp_path, source, target, each, kind)
        assert migration.cut_over() == []
        cutover_count = migration.round_trips()
        assert sorted(migration.reads) == migration.last_writes()
        with Admin(source.address) as old, Admin(target.address) as new:
            assert migration.ends(new) == migration.ends(old)
            assert offsets(new, migration.groups[-1]) == offsets(old, migration.groups[-1])
        assert migration.roll_back() == [1] * len(migration.partitions)
        assert sorted(migration.reads) == migration.last_writes()
        counts.append((cutover_count, migration.round_trips()))
        if kind == "compacted":  # a topic that was rolled back
            assert migration.cut_over() == []
            assert sorted(migration.reads) == migration.last_writes()
            assert migration.round_trips() <= 30
    for few, many in zip(*counts, strict=True):
        assert many <= min(30, 1.5 * few), counts


@pytest.fixture
def small(tmp_path, source, target):
    return Migration(tmp_path, source, target, (2, 1, 2), "plain")


def at_last_hold(migration, change):
    def on_hold(number):
        if number == LAST_HOLD:
            with Admin(migration.source.address) as admin:
                change(admin)

    migration.on_hold = on_hold


def test_commit_after_the_groups_have_moved_blocks_the_cutover(target, small):
    group, tp = small.groups[1], small.partitions[1]
    at_last_hold(small, lambda admin: admin.reset_group(group, {tp: 2}))
    [problem] = small.cut_over()
    assert f"group {group} still reads from the source" in problem
    assert states(small.move) == ["copying"] * 2
    small.move.run(*CUTOVER)
    with Admin(target.address) as admin:
        assert offsets(admin, group) == [2]


def test_member_that_joins_after_the_groups_have_moved_blocks_the_cutover(source, small):
    with ExitStack() as stack:
        joining = member(source, small.groups[0], small.names[0])
        at_last_hold(small, lambda _: stack.enter_context(joining))
        [problem] = small.cut_over()
    assert "still reads from the source" in problem


def test_setting_that_changes_before_the_last_hold_is_followed_outside_it(target, small):
    name = small.names[1]
    at_last_hold(small, lambda admin: admin.alter_topic(name, config={"max_message_bytes": 5000}))
    assert small.cut_over() == []
    assert len(small.holds) == LAST_HOLD + 1
    with Admin(target.address) as admin:
        assert admin.describe_topic(name).config["max_message_bytes"] == "5000"


def test_retention_that_shrinks_before_the_last_hold_is_checked(small):
    name = small.names[1]
    at_last_hold(small, lambda admin: admin.alter_topic(name, config={"retention_bytes": 1}))
    [problem] = small.cut_over()
    assert "the target would delete" in problem


class KilledError(Exception):
    """Ends a command at one of its writes."""


@pytest.mark.parametrize("direction", ["cut_over", "roll_back"])
def test_command_that_ends_after_any_write_is_finished_by_the_next(
    source, target, small, direction
):
    put_each = Checkpoints.put_each

    async def put_and_end(self, values):
        found = await put_each(self, values)
        if values and IS_COUNTED.get() and next(writes_left) == 0:
            raise KilledError
        return found

    for count in itertools.count(step=sliced(ci=3, full=1)):
        if direction == "roll_back":
            small.move.run(*CUTOVER)
        writes_left = itertools.count(count, -1)
        with pytest.MonkeyPatch.context() as patch, suppress(KilledError):
            patch.setattr(Checkpoints, "put_each", put_and_end)
            small.is_holding = False
            getattr(small, direction)()
        if direction == "cut_over":
            small.move.run(*CUTOVER)
            assert states(small.move) == ["cut over"] * 2
        small.move.run("rollback")
        with Admin(source.address) as old, Admin(target.address) as new:
            assert small.ends(old) == small.ends(new) == [small.written_count] * 2
        if next(writes_left) >= 0:
            break
    assert count > 5


def test_verify_of_a_lagging_compacted_copy_is_stored(tmp_path, target, monkeypatch):
    """Kafka has compacted a copied record, whose successor the copy lacks."""
    read = AsyncImporter.read
    starts = []

    def record(self, tp, offset, **options):
        starts.extend([offset] * (tp.topic == "a"))
        return read(self, tp, offset, **options)

    with EmbeddedBroker(retention_check_ms=100) as source, Admin(source.address) as admin:
        admin.create_topic("a", partitions=1, config={"cleanup_policy": "compact"})
        for number in range(30):
            write(source, "a", b"v", key=b"%d" % number)
        move = MigrationRunner(tmp_path, source.address, target.address)
        move.move()
        write(source, "a", b"new", key=b"0")
        write(source, "a", b"v", key=b"last")
        admin.alter_topic("a", config={"max_compaction_lag_ms": 1})
        wait_until(lambda: len(read_all(source.address, "a")) == 31, "compaction")
        assert move.verify()["whole"]
        monkeypatch.setattr(AsyncImporter, "read", record)
        assert "31 records are the same" in move.run(*CUTOVER)
    assert min(starts) > 10  # only the copier's check of the tail


def test_records_that_arrive_during_a_slow_write_share_the_next_one(source, target, small):
    """Otherwise a distant target falls behind a steady producer, and a hold waits for all of it."""
    tp = small.partitions[0]
    starts = []

    async def scenario():
        async with open_clusters(small.plan) as clusters:
            copier = Copier(clusters, small.plan, small.plan.included_topics)
            append, may_append = clusters.importer.append, asyncio.Event()

            async def append_late(*arguments, **options):
                starts.append(options["start"])
                await may_append.wait()
                return await append(*arguments, **options)

            clusters.importer.append = append_late
            async with copier.following():
                for number in range(1, 6):
                    await asyncio.to_thread(write, source, tp.topic, b"%d" % number)
                    while copier.partitions[tp].position <= number:
                        await asyncio.sleep(0.01)
                may_append.set()
                await copier.catch_up({tp.topic})
            return copier.copied_records

    assert asyncio.run(scenario()) == 5
    assert starts == [1, 2]
    assert [each["whole"] for each in small.move.verify()["partitions"]] == [True, True]
