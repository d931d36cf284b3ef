"""Removing entries costs what is removed: lifetime classes, bounded merges and space limits."""

import random

import pytest

from streambus_storage import InvalidTypeError, Lifetime
from tests.storage.compaction.test_tiered import (
    TIERED,
    append,
    is_on_disk,
    key,
    open_tree,
    value,
    wait,
)
from tests.storage.scenarios.disk import after_power_cut, new_world
from tests.support.slices import sliced

TABLE = TIERED["table_bytes"]
COMPACTED = Lifetime("compacted", is_compacted=True)


def classify(prefix):
    """Partitions from 100 on are compacted, and each other one has its own class."""
    return COMPACTED if prefix[0] >= 100 else Lifetime(prefix.hex())


def written(tree):
    stats = tree.stats()
    return stats.log_bytes + stats.flush_bytes + stats.compaction_bytes


def watch_growth(world):
    """Return a set that receives the disk's growth at each system call."""
    seen, before = set(), world.disk.used_bytes
    world.disk.on_call = lambda _: seen.add(world.disk.used_bytes - before)
    return seen


def thin(tree, partitions, offsets):
    """Remove a quarter of each entry, as log compaction does."""
    for partition in partitions:
        for offset in offsets:
            tree.put(key(partition, offset), b"thinned".ljust(6000))
    tree.flush()


def test_mixed_retention_drops_tables_unread():
    world = new_world()
    with open_tree(world, purge_seconds=40) as tree:
        tree.set_lifetimes(classify)
        for turn in range(50):
            append(tree, [1, 2, 3], range(10 * turn, 10 * turn + 10))
            for partition, kept in [(1, 33), (2, 177)]:
                tree.delete_range(key(partition, 0), key(partition, max(0, 10 * turn - kept)))
            wait(world, 5)
        assert tree.stats().write_amplification < 2.15
        assert tree.stats().table_bytes < 1.1 * sum(len(data) for _, data in tree.scan())


def test_compacting_costs_the_same_beside_ten_times_the_data():
    def cost(other_bytes):
        world = new_world()
        with open_tree(world) as tree:
            tree.set_lifetimes(classify)
            for offset in range(30):
                append(tree, [100], [offset], 8000)
                append(tree, [1], [offset], other_bytes)
            tree.flush()
            before = written(tree)
            thin(tree, [100], range(30))
            wait(world, 1001)
            assert not is_on_disk(world, b"<100/")
            return written(tree) - before

    assert max(cost(6000), cost(60_000)) < 1.6 * 30 * 8000


def test_compacting_many_large_partitions_takes_bounded_space_and_writes():
    world, partitions = new_world(), range(100, 108)
    with open_tree(world) as tree:
        tree.set_lifetimes(classify)
        append(tree, partitions, range(100), 8000)
        tree.flush()
        before, growth = written(tree), watch_growth(world)
        thin(tree, partitions, range(100))
        wait(world, 1001)
        assert max(growth) < 6 * TABLE
        assert written(tree) - before < 4 * 800 * 8000
        assert [len(data) for _, data in tree.scan(key(100, 0))] == [6000] * 800


def test_compacted_partitions_share_one_rewrite_after_the_last_of_them():
    world = new_world()
    with open_tree(world) as tree:
        tree.set_lifetimes(classify)
        append(tree, range(100, 110), [0], 5000)
        tree.flush()
        for partition in range(100, 104):
            thin(tree, [partition], [0])
            wait(world, 4)
        assert is_on_disk(world, b"<100/")
        wait(world, 2)
        assert not is_on_disk(world, b"<100/")
        assert tree.stats().merges == 1


@pytest.mark.parametrize("rewrite", ["purge", "compact"])
def test_mixed_tables_stay_until_they_hold_garbage_and_then_separate_in_steps(rewrite):
    world = new_world()
    with open_tree(world) as tree:
        append(tree, [1, 2, 100], range(150), 8000)
    with open_tree(world, lifetimes_wait_seconds=60) as tree:
        tree.set_lifetimes(classify)
        wait(world, 2000)
        assert tree.stats().compaction_bytes < 5000
        growth = watch_growth(world)
        thin(tree, [100], range(0, 150, 2))
        getattr(tree, rewrite)()
        wait(world, 5)
        assert max(growth) < 7 * TABLE
        before = tree.stats().compaction_bytes
        tree.delete_range(b"\1", b"\2")
        wait(world, 5)
        assert not is_on_disk(world, b"<1/")
        assert tree.stats().compaction_bytes - before < TABLE / 4


@pytest.mark.parametrize("cause", ["deadline", "request", "space"])
def test_deleted_partition_in_shared_tables_is_reported_until_it_is_purged(cause):
    world = new_world()
    with open_tree(world, purge_partitions_at_once=False) as tree:
        append(tree, range(1, 6), range(60))
        tree.flush()
        tree.delete_range(b"\2", b"\3")
        tree.set_free_space(300_000)
        wait(world, 100)
        assert tree.stats().compaction_bytes < 5000
        assert tree.stats().reclaimable_bytes == pytest.approx(120_000, rel=0.05)
        if cause == "request":
            tree.purge()
        elif cause == "space":
            tree.set_free_space(200_000)
            wait(world, 1)
            assert 50_000 < tree.stats().reclaimable_bytes <= 100_000
            tree.set_free_space(-1)
        wait(world, 900 if cause == "deadline" else 1)
        assert not is_on_disk(world, b"<2/")
        assert tree.stats().reclaimable_bytes == 0


def test_partitions_that_return_before_their_purge_keep_merges_bounded():
    world, returning, table_bytes = new_world(), range(1, 17), 16 << 10
    with open_tree(world, purge_partitions_at_once=False, table_bytes=table_bytes) as tree:
        for offset in range(20):
            append(tree, returning, [offset], 400)
            append(tree, [17], [offset], 12_000)
            tree.flush()
        tree.delete_range(bytes([1]), bytes([17]))
        wait(world, 10)
        deleted_bytes = tree.stats().reclaimable_bytes
        assert deleted_bytes > 7 * table_bytes
        for partition in returning:
            append(tree, [partition], range(20), 400)
            tree.flush()
            wait(world, 0.1)
            assert tree.stats().reclaimable_bytes < deleted_bytes + 1000
        growth = watch_growth(world)
        wait(world, 1001)
        assert max(growth, default=0) < 4 * table_bytes
        assert len(list(tree.keys(key(1, 0)))) == 17 * 20


@pytest.mark.parametrize("is_set", [False, True])
def test_merges_wait_for_the_lifetimes_but_not_forever(is_set):
    world = new_world()
    with open_tree(world, lifetimes_wait_seconds=60) as tree:
        append(tree, [1, 2], range(30))
        tree.delete_range(b"\2", b"\3")
        wait(world, 50)
        assert tree.stats().merges == 0
        with pytest.raises(InvalidTypeError, match="must be a function"):
            tree.set_lifetimes({})
        if is_set:
            tree.set_lifetimes(classify)
        wait(world, 2 if is_set else 12)
        assert not is_on_disk(world, b"<2/")


def test_repeated_starts_without_lifetimes_never_stop_writes():
    world, limits = new_world(), {"level0_slow": 5, "level0_stop": 6, "stall_seconds_max": 0}
    for start in range(10):
        with open_tree(world, lifetimes_wait_seconds=60, **limits) as tree:
            tree.put(key(0, 0), b"start %d" % start)
            tree.flush()
            wait(world, 1)
            assert tree.stats().level0_depth < 6


@pytest.mark.parametrize("seed", range(sliced(ci=1, full=2)))
def test_nothing_comes_back_after_changes_of_class_and_power_cuts_during_merges(seed):
    world, draw, model, cuts = new_world(seed), random.Random(seed), {}, []
    classes = [COMPACTED] * 6 + [Lifetime(str(n), is_short=n < 2) for n in range(12)]

    def cut_power(_):
        if draw.random() < 0.01:
            cuts.append((after_power_cut(world), dict(model)))

    with open_tree(world, table_bytes=2048, purge_seconds=20, extents_max=40) as tree:
        for turn in range(25):
            chosen = {bytes([n]): draw.choice(classes) for n in range(14)}
            tree.set_lifetimes(chosen.__getitem__)
            with tree.batch(sync=True) as batch:
                for _ in range(30):
                    partition, offset = draw.randrange(14), draw.randrange(5 + turn)
                    name, choice = key(partition, offset), draw.random()
                    if choice < 0.7:
                        model[name] = value(partition, turn, 200)
                        batch.put(name, model[name])
                    elif choice < 0.97:
                        model.pop(name, None)
                        batch.delete(name)
                    else:
                        model = {k: v for k, v in model.items() if not name[:1] <= k < name}
                        batch.delete_range(name[:1], name)
            world.disk.on_call = cut_power
            tree.flush()
            wait(world, 2)
            world.disk.on_call = None
            assert dict(tree.scan()) == model
    for survivor, expected in draw.sample(cuts, 6):
        with open_tree(survivor, table_bytes=2048) as tree:
            assert dict(tree.scan()) == expected
            wait(survivor, 5)
            assert dict(tree.scan()) == expected


def test_purge_is_not_interrupted_by_the_smaller_ones_of_a_filling_disk():
    world, running = new_world(), []

    def fill_disk_once(_):
        store = tree._store
        if store.compacting and not store.manifest_lock.locked():
            running.append(store.compacting.inputs)
            if len(running) == 30:
                tree.set_free_space(0)
                tree.put(key(9, 0), b"flushed")
                tree.flush()

    with open_tree(world, purge_partitions_at_once=False) as tree:
        append(tree, range(1, 6), range(150))
        tree.delete_range(b"\2", b"\3")
        wait(world, 10)
        world.disk.on_call = fill_disk_once
        tree.purge()
        wait(world, 10)
        world.disk.on_call = None
        assert len(running[29]) > 4
        assert not [inputs for inputs in running if inputs > running[29]]
        assert not is_on_disk(world, b"<2/")


def test_partition_deleted_during_a_merge_leaves_that_merges_output():
    world, calls = new_world(), []

    def delete_once(_):
        store = tree._store
        if store.compacting and not store.manifest_lock.locked():
            calls.append(None)
            if len(calls) == 30:
                tree.delete_range(b"\3", b"\4")
                tree.flush()

    with open_tree(world, purge_partitions_at_once=False) as tree:
        append(tree, range(1, 6), range(60))
        tree.delete_range(b"\2", b"\3")
        wait(world, 10)
        world.disk.on_call = delete_once
        tree.purge()
        wait(world, 10)
        world.disk.on_call = None
        assert is_on_disk(world, b"<3/")
        wait(world, TIERED["purge_seconds"])
        assert not is_on_disk(world, b"<3/")
