"""A scan's head, its later slices and its bulk reads together equal the model."""

import asyncio
import sys
import threading
from itertools import islice

import pytest

from streambus_storage import AsyncLSMTree, ClosedError, CorruptionError, Expiring, LSMTree, Options
from streambus_storage._sstable.reader import HEAD_BYTES_MAX
from streambus_storage.testing import random_source
from tests.storage.model import Delete, DeleteRange, Model, Put, apply_to_tree
from tests.storage.scenarios.disk import new_world, open_tree, tables
from tests.support.sizes import sized

KEYS = 1500


def key(number):
    return b"%05d" % number


def fill(tree, numbers, value=b"old"):
    with tree.batch() as batch:
        for number in numbers:
            batch.put(key(number), value)


def flush_and_load_indexes(tree):
    """A head reads only tables whose index is loaded."""
    tree.flush()
    tree.count()


def random_write(draw, serial, deletes):
    number, kind = draw.randrange(KEYS), draw.random()
    if kind < 0.003:
        return DeleteRange(key(number), key(number + draw.choice((1, 5, 60))))
    if kind < deletes:
        return Delete(key(number))
    return Put(key(number), b"%d" % serial + bytes(600 if kind > 0.995 else 0))


@pytest.mark.parametrize("seed", range(sized(ci=6, drill=60)))
def test_scans_equal_the_model_while_the_tree_changes(seed):
    draw, model, world = random_source(seed, "heads"), Model(), new_world(seed, eagerness=0.3)
    options = {
        "table_bytes": draw.choice((2048, 1 << 20)),
        "cache_bytes": draw.choice((0, 20_000, 1 << 22)),
        "automatic_compaction": seed % 2 == 0,
    }
    deletes = (0.05, 0.3, 0.6)[seed % 3]
    with open_tree(world, **options) as tree:
        held = []
        snapshot, past = tree.snapshot(), model.copy()
        for turn in range(120):
            for _ in range(draw.choice((0, 1, 5, 150))):
                operation = random_write(draw, turn, deletes)
                model.apply(operation)
                apply_to_tree(tree, operation)
            if draw.random() < 0.07:
                tree.flush()
            if draw.random() < 0.1:
                snapshot, past = tree.snapshot(), model.copy()
            for scan, expected in held:
                assert list(islice(scan, len(expected) + 1)) == expected, (seed, turn)
            held = []
            for reader, state in ((tree, model), (tree, model), (tree, model), (snapshot, past)):
                first = draw.randrange(KEYS)
                bounds = key(first), key(first + draw.choice((1, 9, 70, KEYS)))
                reverse = draw.random() < 0.5
                limit = draw.choice((None, None, 1, 10, 128, 129))
                expected = list(islice(state.scan(*bounds, reverse=reverse), limit))
                keys = reader.keys(*bounds, reverse=reverse, limit=limit)
                assert list(islice(keys, 20)) == [k for k, _ in expected[:20]], (seed, turn)
                scan = reader.scan(*bounds, reverse=reverse, limit=limit)
                taken = draw.choice((0, 3, 16, 17, 90))
                assert list(islice(scan, taken)) == expected[:taken], (seed, turn)
                held.append((scan, expected[taken:]))


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("is_flushed", [False, True])
def test_head_ends_before_a_range_delete(reverse, is_flushed):
    with open_tree(new_world(), table_bytes=1 << 20, automatic_compaction=False) as tree:
        fill(tree, range(12))
        tree.flush()
        tree.delete_range(key(4), key(8))
        tree.put(key(6), b"new")
        if is_flushed:
            tree.flush()
        tree.count()
        expected = [key(number) for number in (0, 1, 2, 3, 6, 8, 9, 10, 11)]
        assert list(tree.keys(reverse=reverse)) == sorted(expected, reverse=reverse)


@pytest.mark.parametrize("reverse", [False, True])
def test_head_of_large_entries_skips_no_key(reverse):
    with open_tree(new_world(), table_bytes=1 << 30, raw_value_bytes=1 << 30) as tree:
        fill(tree, range(0, 12, 2), bytes(HEAD_BYTES_MAX // 2))
        flush_and_load_indexes(tree)
        fill(tree, range(1, 12, 2))
        assert list(tree.keys(reverse=reverse)) == sorted(map(key, range(12)), reverse=reverse)


@pytest.mark.parametrize("flushes", [False, True])
def test_write_during_the_disk_read_of_a_head_is_seen_whole_or_not_at_all(flushes):
    world = new_world()
    with open_tree(world, cache_bytes=0) as tree:
        fill(tree, range(40))
        flush_and_load_indexes(tree)

        def write(_):
            world.disk.on_call = None
            fill(tree, range(40), b"new")
            if flushes:
                tree.flush()

        world.disk.on_call = write
        values = [value for _, value in tree.scan()]
        assert world.disk.on_call is None
        assert values in ([b"old"] * 40, [b"new"] * 40)


@pytest.mark.parametrize("limit", [None, 10])
def test_write_at_any_step_of_starting_a_scan_is_seen_whole_or_not_at_all(limit):
    """The tracer stands in for another thread, which can run wherever the write lock is free."""
    with open_tree(new_world()) as tree:
        steps = moment = 0

        def write_at_the_moment(frame, event, argument):
            nonlocal steps
            steps += 1
            if steps == moment and not tree._store.write_lock.locked():
                fill(tree, range(30), b"new")
            return write_at_the_moment

        while steps >= moment:
            steps, moment = 0, moment + 3
            tree.delete_range(None, None)
            tree.compact()  # a new memtable keeps no old versions until a view is pinned
            fill(tree, range(0, 30, 2))
            tree.flush()
            tree.get(key(0))  # loads the index, and pins nothing
            fill(tree, range(1, 30, 2))
            before = sys.gettrace()
            sys.settrace(write_at_the_moment)
            try:
                scan = tree.scan(limit=limit)
            finally:
                sys.settrace(before)
            values = [value for _, value in scan]
            assert values in ([b"old"] * (limit or 30), [b"new"] * (limit or 30)), moment
        assert moment > 60


def test_scan_sees_the_first_write_to_a_memtable_after_an_earlier_scan():
    with open_tree(new_world()) as tree:
        assert list(tree.keys()) == []
        tree.put(b"a", b"")
        assert list(tree.keys()) == [b"a"]


def test_scans_see_whole_batches_of_another_thread(tmp_path):
    options = Options(memtable_bytes=40_000, helper_processes=False, reserve_bytes=0)
    with LSMTree.open(tmp_path, options) as tree:
        fill(tree, range(40))
        writer = threading.Thread(
            target=lambda: [fill(tree, range(40), key(n)) for n in range(200)]
        )
        writer.start()
        try:
            while writer.is_alive():
                for reverse in (False, True):
                    values = [value for _, value in tree.scan(reverse=reverse)]
                    assert values == values[:1] * 40
        finally:
            writer.join()


def test_scan_within_its_head_pins_nothing_and_an_abandoned_scan_releases_its_files():
    world = new_world()
    with open_tree(world, table_bytes=1 << 20) as tree:
        fill(tree, range(100))
        flush_and_load_indexes(tree)
        (old,) = tables(world.disk)
        short, long = tree.scan(prefix=b"0001"), tree.scan()
        next(long)
        fill(tree, range(100), b"new")
        tree.compact()
        assert old in tables(world.disk)
        del long
        tree.flush()
        assert old not in tables(world.disk)
        assert list(short) == [(key(number), b"old") for number in range(10, 20)]


@pytest.mark.parametrize("taken", [0, 5, 16, 50, 500])
@pytest.mark.parametrize("closes_tree", [False, True])
def test_close_during_a_scan_is_not_mistaken_for_its_end(taken, closes_tree):
    with open_tree(new_world(), table_bytes=1 << 20) as tree:
        fill(tree, range(KEYS))
        flush_and_load_indexes(tree)
        scan = tree.scan()
        assert len(list(islice(scan, taken))) == taken
        (tree if closes_tree else scan).close()
        for _ in range(2):
            with pytest.raises(ClosedError):
                list(scan)


def test_scan_skips_more_expired_entries_than_its_head_holds():
    now = [0.0]
    with open_tree(new_world()) as tree:
        cache = Expiring(tree, clock=lambda: now[0])
        for number in range(120):
            cache.put(key(number), b"v", ttl_seconds=100 if number % 40 == 20 else 1)
        flush_and_load_indexes(tree)
        now[0] = 2.0
        assert [k for k, _ in cache.scan(reverse=True)] == [key(100), key(60), key(20)]


@pytest.mark.parametrize("reverse", [False, True])
def test_long_scan_yields_every_entry_before_a_corrupt_block(tmp_path, reverse):
    options = Options(block_bytes=128, cache_bytes=0, reserve_bytes=0)
    with LSMTree.open(tmp_path, options) as tree:
        tree.ingest((key(number), b"value") for number in range(KEYS))
    (path,) = tmp_path.glob("*.sst")
    path.write_bytes(path.read_bytes().replace(key(777) + b"\xc4\x05value", key(777) + bytes(7)))
    with LSMTree.open(tmp_path, options) as tree:
        found = []
        with pytest.raises(CorruptionError):
            found.extend(tree.keys(reverse=reverse))
        expected = sorted(map(key, range(KEYS)), reverse=reverse)
        assert found == expected[: len(found)]
        with pytest.raises(CorruptionError):
            tree.get(expected[len(found)])


def test_long_scan_leaves_the_cache_to_other_readers():
    world, calls = new_world(), []
    with open_tree(world, table_bytes=1 << 20, cache_bytes=100_000) as tree:
        fill(tree, range(4 * KEYS))
        tree.flush()
        tree.get(key(0))
        assert tree.count(key(100)) == 4 * KEYS - 100
        world.disk.on_call = calls.append
        assert tree.get(key(0)) == b"old"
        assert not calls


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("compression", [None, "lz4"])
@pytest.mark.parametrize(("block_bytes", "value_bytes"), [(128, 30), (70_000, 3000)])
def test_long_scan_reads_adjacent_blocks_at_once(block_bytes, value_bytes, compression, reverse):
    world, calls = new_world(), []
    options = {"block_bytes": block_bytes, "compression": compression, "cache_bytes": 0}
    stored = {key(number): key(number).ljust(value_bytes) for number in range(KEYS)}
    with open_tree(world, table_bytes=1 << 26, raw_value_bytes=4096, **options) as tree:
        tree.ingest(stored.items())
        world.disk.on_call = calls.append
        assert list(tree.scan(reverse=reverse)) == sorted(stored.items(), reverse=reverse)
        world.disk.on_call = None
        fit_in_one_read = block_bytes == 128 or compression is not None
        assert (len(calls) < tree.stats().cache_misses / 2) == fit_in_one_read


def test_async_scan_reads_nothing_in_the_event_loop(tmp_path):
    async def scan():
        async with await AsyncLSMTree.open(tmp_path, Options(cache_bytes=0)) as tree:
            fill(tree.tree, range(40))
            flush_and_load_indexes(tree.tree)
            before = tree.tree.stats().cache_misses
            entries = tree.scan()
            assert tree.tree.stats().cache_misses == before
            assert len([entry async for entry in entries]) == 40

    asyncio.run(scan())
