"""The number of files follows the stored bytes, and level 0 is merged when scans pay for it."""

import threading

import pytest

from streambus_storage import LSMTree, Options
from streambus_storage._read.read_budget import READS_MIN
from streambus_storage.testing import SimulatedWorld, random_source
from tests.broker.matrices import diagonal
from tests.storage.model import Delete, DeleteRange, Model, Put, apply_to_tree
from tests.storage.option_sets import first_byte
from tests.storage.scenarios.disk import contents, new_world, open_tree, record_cuts, tables
from tests.support.slices import full_only

LARGE = {"table_bytes": 1 << 26, "block_bytes": 4096, "level1_bytes": 1 << 28}
STYLES = {
    "leveled": LARGE,
    "partitioned": {**LARGE, "key_partitioner": first_byte},
    "tiered": {**LARGE, "key_partitioner": first_byte, "compaction_style": "tiered"},
}
KEYS = {
    "ascending": lambda number: b"z%06d" % number,
    "inside a table": lambda number: b"a9%06d" % number,
    "scattered": lambda number: b"%c%06d" % (97 + number * 7 % 25, number),
}


def add_tables(tree, keys, value=b"v"):
    for key in keys:
        tree.put(key, value)
        tree.flush()


def load_base(tree):
    """Load 1.2 MB, whose keys surround most of `KEYS`."""
    tree.ingest((b"%c0%04d" % (name, n), bytes(3000)) for name in b"ay" for n in range(200))


@diagonal
@pytest.mark.parametrize("keys", KEYS)
@pytest.mark.parametrize("style", STYLES)
def test_short_sessions_leave_few_files_and_copy_little(style, keys):
    world, copied = new_world(eagerness=0.0), 0
    with open_tree(world, **STYLES[style]) as tree:
        load_base(tree)
    for number in range(70):
        with open_tree(world, **STYLES[style]) as tree:
            add_tables(tree, [KEYS[keys](number)])
            counters = tree._store.counters
        copied += counters.compaction_bytes
    assert len(tables(world.disk)) <= 24
    assert copied < 50_000
    assert len(contents(world, **STYLES[style])) == 470


@pytest.mark.parametrize("style", STYLES)
def test_checkpoints_leave_few_files(style):
    world = new_world()
    with open_tree(world, **STYLES[style]) as tree:
        for number in range(50):
            tree.named("log").put(b"%06d" % number, b"v")
            tree.checkpoint(f"/data/copy-{number}")
        world.scheduler.run_until_idle()
        assert len(tables(world.disk)) <= 18


@pytest.mark.parametrize("keys", ["ascending", "inside a table"])
def test_existing_tiny_tables_are_joined_in_one_merge(keys):
    world = new_world()
    stopped = {"level0_slow": 1000, "level0_stop": 1000, "automatic_compaction": False}
    with open_tree(world, **LARGE, **stopped) as tree:
        load_base(tree)
        add_tables(tree, map(KEYS[keys], range(150)))
    assert len(tables(world.disk)) == 151
    with open_tree(world, **LARGE) as tree:
        world.scheduler.run_until_idle()
        assert len(tables(world.disk)) == 2
        assert tree.stats().merges == 1
        assert tree.count() == 550


def test_compact_joins_without_automatic_compaction():
    world = new_world()
    with open_tree(world, automatic_compaction=False, **LARGE) as tree:
        add_tables(tree, map(KEYS["ascending"], range(40)))
        tree.compact(b"a", b"b")
        assert len(tables(world.disk)) == 40
        tree.compact()
        assert len(tables(world.disk)) == 1


def test_large_partitions_keep_their_own_files():
    world = new_world()
    options = {**STYLES["partitioned"], "partition_bytes": 10_000, "automatic_compaction": False}
    with open_tree(world, **options) as tree:
        add_tables(tree, (b"%c%02d" % (name, n) for name in b"ab" for n in range(20)), bytes(600))
        tree.compact()
        assert len(tables(world.disk)) == 2


@pytest.mark.parametrize("values_in_log", [False, True])
def test_logs_with_their_own_tables_are_not_copied(values_in_log):
    world = new_world()
    options = {**STYLES["partitioned"], "raw_values_in_log": values_in_log, "reserve_bytes": 0}
    with open_tree(world, **options) as tree:
        for number in range(18):
            tree.put(b"a%02d" % number, bytes(300_000))
            tree.put(b"b%02d" % number, bytes(300_000))
            tree.flush()
        world.scheduler.run_until_idle()
        assert tree.stats().compaction_bytes == 0


def test_compressed_tables_are_joined_only_once():
    world = new_world()
    with open_tree(
        world, table_bytes=50_000, block_bytes=50_000, raw_value_bytes=1 << 20, compression="zstd"
    ) as tree:
        tree.ingest((b"%06d" % number, bytes(10_000)) for number in range(100))
        add_tables(tree, [b"z"])
        world.scheduler.run_until_idle()
        assert tree.stats().merges == 1


def test_tiny_overlapping_tables_do_not_rewrite_a_large_one():
    world = new_world()
    with open_tree(world, **LARGE) as tree:
        load_base(tree)
        for number in range(20):
            tree.put(b"a-count", b"%d" % number)
            tree.delete(b"y0%04d" % number)
            tree.flush()
            world.scheduler.run_until_idle()
        assert tree.stats().compaction_bytes < 50_000
        assert len(tables(world.disk)) <= 4
        assert (tree.get(b"a-count"), tree.count()) == (b"19", 381)


def test_join_in_level_0_respects_the_tables_that_stay():
    world = new_world()
    with open_tree(world, **{**LARGE, "table_bytes": 60_000, "level0_trigger": 8}) as tree:
        tree.pause_compaction()
        tree.ingest([(b"a", b""), (b"b", b"")])
        tree.put(b"b", b"")
        tree.put(b"c", bytes(20_000))  # an older table, which is too large to join
        tree.put(b"n", b"deleted")
        tree.flush()
        tree.delete(b"n")
        tree.flush()
        add_tables(tree, [b"m%02d" % number for number in range(20)], b"old")
        tree.put(b"m05", b"new" * 7000)  # a newer one
        tree.flush()
        tree.resume_compaction()
        world.scheduler.run_until_idle()
        assert tree.stats().merges == 1
        assert (tree.get(b"n"), tree.get(b"m05")) == (None, b"new" * 7000)


def test_flush_that_runs_during_a_join_stays_newer(tmp_path):
    """The partitioner holds a flush between numbering its first table and installing it."""
    is_flushing, may_finish = threading.Event(), threading.Event()

    def partitioner(key):
        if key == b"y-last" and len(list(tmp_path.glob("*.sst"))) > 21:
            is_flushing.set()
            may_finish.wait(60)
        return key[:1]

    def flush():
        tree.put(b"a9000003", b"new")
        tree.put(b"y-last", b"")
        tree.flush()

    options = Options(key_partitioner=partitioner, partition_bytes=1 << 30, helper_processes=False)
    with LSMTree.open(tmp_path, options) as tree:
        tree.pause_compaction()
        load_base(tree)
        add_tables(tree, map(KEYS["inside a table"], range(20)), b"old")
        flusher = threading.Thread(target=flush)
        flusher.start()
        assert is_flushing.wait(60)
        tree.resume_compaction()
        scheduler = tree._store.scheduler
        scheduler.wait(lambda: tree.stats().merges > 0, 0.3)
        may_finish.set()
        flusher.join()
        assert scheduler.wait(lambda: tree.stats().merges > 0, 60)
        assert tree.get(b"a9000003") == b"new"


@diagonal
@pytest.mark.parametrize("keys", ["ascending", "inside a table"])
@pytest.mark.parametrize("style", ["leveled", "tiered"])
def test_power_cut_during_a_join_on_close_loses_nothing(style, keys):
    world, model, draw = new_world(eagerness=0.0), Model(), random_source(1, "joins")
    with open_tree(world, **STYLES[style]) as tree:
        model.entries.update({b"a": b"", b"y": b""})
        tree.ingest(model.entries.items())
        tree.resume_compaction()  # a tiered tree records the extents of the load
        world.scheduler.run_until_idle()
        tree.pause_compaction()
        for number in range(24):
            key, earlier = KEYS[keys](number), KEYS[keys](draw.randrange(number + 1))
            operations = [Put(key, key)]
            if number % 11 == 10:
                operations += [Delete(key + b"-"), DeleteRange(earlier, earlier + b"\0")]
            for operation in operations:
                model.apply(operation)
                apply_to_tree(tree, operation)
            tree.flush()
        before = len(tables(world.disk))
        tree.resume_compaction()
        disks = record_cuts(world)
    world.disk.on_call = None
    assert len(tables(world.disk)) < before - 15
    for disk in disks:
        assert contents(SimulatedWorld(0, disk=disk), **STYLES[style]) == dict(model.entries)


@pytest.mark.parametrize(("file", "nth", "files"), [(".sst", 1, 20), ("MANIFEST", 2, 21)])
def test_close_makes_writes_durable_even_if_its_join_fails(file, nth, files):
    world = new_world(eagerness=0.0)
    with open_tree(world, **LARGE) as tree:
        tree.pause_compaction()
        add_tables(tree, map(KEYS["ascending"], range(20)))
        tree.put(b"last", b"")
        tree.resume_compaction()
        world.disk.fail("sync", nth, path=file)
    assert len(tables(world.disk)) == files
    assert len(contents(world.power_cut("drop"), **LARGE)) == 21


@pytest.mark.parametrize(
    ("style", "scans", "merges"),
    [("leveled", READS_MIN // 2, 0), ("leveled", 2 * READS_MIN, 1), ("tiered", 2 * READS_MIN, 0)],
)
def test_level_0_is_merged_once_scans_have_paid_for_it(style, scans, merges):
    world = new_world()
    with open_tree(world, **STYLES[style]) as tree:
        for value in (b"old", b"new"):
            tree.put(b"a", value)
            add_tables(tree, [b"a" + value])
        world.scheduler.run_until_idle()
        for _ in range(scans):
            assert list(tree.scan(limit=1)) == [(b"a", b"new")]
        disks = record_cuts(world)
        world.scheduler.run_until_idle()
        world.disk.on_call = None
        assert tree.stats().merges == merges
        for disk in disks:
            assert contents(SimulatedWorld(0, disk=disk), **STYLES[style]) == dict(tree.scan())


@pytest.mark.parametrize("style", ["leveled", pytest.param("tiered", marks=full_only)])
def test_join_on_close_cannot_take_the_space_that_closing_needs(style):
    options = {**STYLES[style], "reserve_bytes": 0}
    joined = set()
    for free_bytes in range(100, 1500, 25):
        world = new_world(eagerness=0.0)
        with open_tree(world, **options) as tree:
            tree.pause_compaction()
            add_tables(tree, map(KEYS["ascending"], range(20)))
            tree.put(b"last", b"")
            tree.resume_compaction()
            world.disk.capacity_bytes = world.disk.used_bytes + free_bytes
        joined.add(len(tables(world.disk)) < 20)
        world.disk.capacity_bytes = None
        assert len(contents(world.power_cut("drop"), **options)) == 21
    assert joined == {False, True}
