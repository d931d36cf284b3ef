"""Tiered compaction on a tree with memtables of 64 KiB: its costs, deadlines and correctness."""

import random
import struct
import tracemalloc

import msgpack
import pytest
from xxhash import xxh3_64_intdigest

from streambus_storage import CorruptionError, InvalidArgumentError, LSMTree, Options
from streambus_storage._compaction.write_stall import Pressure, compute_write_limit, is_flush_behind
from streambus_storage._manifest.extents import Extents
from streambus_storage._manifest.sublevels import Sublevels
from streambus_storage._manifest.version import TableMeta
from streambus_storage._tiered.builder import minor_partitions
from tests.storage.model import Model, Shape, apply_to_tree, random_part
from tests.storage.option_sets import first_byte
from tests.storage.scenarios.disk import PATH, after_power_cut, new_world, tables
from tests.support.slices import sliced

TIERED = {
    "compaction_style": "tiered",
    "key_partitioner": first_byte,
    "memtable_bytes": 64 << 10,
    "table_bytes": 256 << 10,
    "purge_seconds": 1000,
    "reserve_bytes": 0,
}


def open_tree(world, **options):
    return LSMTree.open(PATH, world.options(**TIERED | options))


def key(partition, offset):
    return bytes([partition]) + offset.to_bytes(4)


def value(partition, offset, size=0):
    return (b"<%d/%d>" % (partition, offset)).ljust(size)


def append(tree, partitions, offsets, size=2000):
    for offset in offsets:
        for partition in partitions:
            tree.put(key(partition, offset), value(partition, offset, size))
        tree.put(key(0, 0), b"checkpoint %d" % offset)


def wait(world, seconds):
    world.scheduler.wait(lambda: False, seconds)


def is_on_disk(world, text):
    files = world.disk.files().items()
    return any(text in world.disk.open_read(path).read(0, size) for path, size in files)


@pytest.mark.parametrize(("partitions", "times"), [(1, 2.1), (6, 2.1), (30, 3)])
def test_appends_are_written_three_times_at_most_into_few_files(partitions, times):
    with open_tree(new_world(), extents_max=2400) as tree:
        append(tree, range(1, partitions + 1), range(3000 // partitions))
        stats = tree.stats()
        assert stats.write_amplification <= times
        assert stats.tables <= stats.flushes + 5
        assert stats.level0_depth < 4
        assert tree._store.state.tables.sublevels.extent_count < 2400
        assert list(tree.keys(prefix=b"\1")) == [key(1, at) for at in range(3000 // partitions)]


def test_idle_partition_between_slow_ones_is_not_rewritten():
    world = new_world()
    with open_tree(world) as tree:
        append(tree, [2], range(124))
        tree.flush()
        idle = {path for path in tables(world.disk) if world.disk.files()[path] > 50_000}
        for turn in range(40):
            append(tree, [1, 3], [turn], size=20)
            append(tree, [4], range(8 * turn, 8 * turn + 8), size=8000)
            tree.delete_range(key(4, 0), key(4, 8 * turn))
        wait(world, 2000)
        assert len(idle & set(tables(world.disk))) == 4
        assert tree.stats().compaction_bytes < 150_000


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("delete", "seconds"),
    [
        (lambda tree: tree.delete_range(b"\2", b"\3"), 4),
        (lambda tree: tree.delete_range(key(2, 0), key(2, 2)), 1001),
        (lambda tree: tree.delete(key(2, 1)), 1001),
        (lambda tree: tree.put(key(2, 1), b"new"), 1001),
    ],
    ids=["partition", "head", "key", "overwrite"],
)
@pytest.mark.parametrize("count", [3, 30], ids=["in the WAL", "in tables"])
def test_deleted_entry_leaves_the_files_of_a_quiet_tree(count, delete, seconds, restarts):
    world = new_world()
    tree = open_tree(world)
    append(tree, range(1, 6), range(count))
    delete(tree)
    tree.sync()
    expected = dict(tree.scan())
    assert is_on_disk(world, value(2, 1))
    if restarts:
        world, seconds = after_power_cut(world), 4
        tree.close()
        tree = open_tree(world)
    with tree:
        wait(world, seconds)
        assert not is_on_disk(world, value(2, 1))
        assert dict(tree.scan()) == expected


def test_steady_retention_drops_tables_unread():
    world = new_world()
    with open_tree(world) as tree:
        for turn in range(40):
            append(tree, [1, 2], range(10 * turn, 10 * turn + 10))
            for partition in (1, 2):
                tree.delete_range(key(partition, 0), key(partition, max(0, 10 * turn - 53)))
            wait(world, 5)
        assert tree.stats().write_amplification < 2.2
        assert tree.stats().table_bytes < 350_000


def test_deleting_a_partition_frees_space_with_room_for_one_table():
    world = new_world()
    with open_tree(world) as tree:
        append(tree, [1, 2], range(300))
        tree.flush()
        world.disk.capacity_bytes = world.disk.used_bytes + (128 << 10)
        tree.delete_range(b"\2", b"\3")
        wait(world, 10)
        assert not is_on_disk(world, b"<2/")
        assert tree.stats().background_error is None


@pytest.mark.parametrize("partition_bytes", [1, 1 << 20])
def test_leveled_tree_converges_and_can_be_opened_as_leveled_again(partition_bytes):
    world = new_world()
    with open_tree(world, compaction_style="leveled", partition_bytes=partition_bytes) as tree:
        append(tree, range(1, 9), range(60))
    with open_tree(world) as tree:
        wait(world, 5)
        before = tree.stats()
        assert before.tables < 25
        append(tree, range(1, 9), range(60, 120))
        assert tree.stats().compaction_bytes - before.compaction_bytes < 10_000
        expected = dict(tree.scan())
        assert len(expected) == 961
    with open_tree(world, compaction_style="leveled") as tree:
        assert dict(tree.scan()) == expected


def test_corrupt_table_loses_only_its_extents_and_blocks_no_other_purge(tmp_path):
    world = new_world()
    options = Options(**TIERED, scheduler=world.scheduler)
    with LSMTree.open(tmp_path, options) as tree:
        for offsets in (range(5), range(5, 10)):
            append(tree, [1, 2, 3], offsets)
            tree.flush()
        [path] = [each for each in tmp_path.glob("*.sst") if value(1, 0) in each.read_bytes()]
        path.write_bytes(path.read_bytes()[:-1] + b"?")
        tree.delete_range(b"\2", b"\3")
        wait(world, 10)
        assert not any(value(2, 7) in each.read_bytes() for each in tmp_path.iterdir())
        assert path.name in tree.stats().background_error
        assert tree.get(key(1, 7)) == value(1, 7, 2000)
        with pytest.raises(CorruptionError) as caught:
            tree.get(key(1, 0))
        ranges = tree.damaged_ranges(tree.locate_damage(caught.value))
        assert ranges == [(key(each, 0), key(each, 4) + b"\0") for each in (1, 3)]


@pytest.mark.parametrize("seed", range(sliced(ci=2, full=6)))
def test_writes_and_flushes_during_merges_match_the_model(seed):
    world, draw, model = new_world(seed), random.Random(seed), Model()
    shape, left = Shape(keys=400, prefixes=6), list(range(700))
    is_writing = False

    def write():
        operation = random_part(draw, shape, left.pop())
        model.apply(operation)
        apply_to_tree(tree, operation)

    def write_meanwhile(call):
        nonlocal is_writing
        store = tree._store
        if store.compacting and not (is_writing or store.manifest_lock.locked()):
            is_writing = True
            if len(left) > 1 and draw.random() < 0.1:
                write()
                tree.flush()
            is_writing = False

    options = {"table_bytes": 1024, "extents_max": 20, "purge_seconds": 8, "raw_value_bytes": 128}
    with open_tree(world, **options, level0_slow=999, level0_stop=999) as tree:
        world.disk.on_call = write_meanwhile
        while left:
            write()
            if draw.random() < 0.05:
                tree.set_short_lived(first_byte(name) for name, _ in list(model.scan())[:seed])
                tree.flush()
                wait(world, 1)
                assert list(tree.scan(reverse=True)) == list(model.scan(reverse=True))
        world.disk.on_call = None
        assert tree.stats().merges > 3
    with open_tree(world, **options) as tree:
        assert list(tree.scan()) == list(model.scan())
        assert all(tree.get(name) == data for name, data in model.scan())


@pytest.mark.parametrize("seed", range(10))
def test_edited_sublevels_equal_rebuilt_ones(seed):
    draw, present, sublevels = random.Random(seed), {}, Sublevels()
    for number in draw.sample(range(1, 100), 40):
        starts = sorted(draw.sample(range(0, 240, 12), 2))
        rows = [
            (bytes([at + draw.randrange(6)]), bytes([at + draw.randint(6, 12)]), 1) for at in starts
        ]
        table = TableMeta(number, 1, 1, 0, rows[0][0], rows[-1][1], 0, extents=Extents.of(rows))
        removed = [each for each in present if draw.random() < 0.1]
        present = {n: t for n, t in present.items() if n not in removed} | {number: table}
        sublevels = sublevels.with_edit(removed, [(0, table)])
        assert sublevels.heights == Sublevels.of((0, t) for t in present.values()).heights
        probe = bytes([draw.randrange(240)])
        holders = [n for n, t in present.items() if t.extents.overlapping(probe, probe + b"\0")]
        assert [t.number for t in sublevels.tables_containing(probe)] == sorted(
            holders, reverse=True
        )


def test_only_far_smaller_partitions_are_minor():
    assert minor_partitions({b"a": 1, b"b": 1000, b"c": 100}) == {b"a"}
    assert not minor_partitions({bytes([at]): 10 for at in range(200)})


@pytest.mark.parametrize(
    "options",
    [{"compaction_style": "fifo"}, {"key_partitioner": None}, {"raw_values_in_log": True}],
)
def test_invalid_options_are_refused(options):
    with pytest.raises(InvalidArgumentError, match="compaction"):
        Options(**TIERED | options)


def test_unmerged_extents_throttle_writers_but_never_stop_them():
    with open_tree(new_world()) as tree:
        append(tree, range(1, 31), range(10))
        state = tree._store.state
        found = [
            compute_write_limit(state, Options(**TIERED, extents_max=limit), prepared=True).pressure
            for limit in (200, 100, 1)
        ]
        assert found == [Pressure.NONE, Pressure.SLOW, Pressure.SLOW]


@pytest.mark.parametrize("style", ["tiered", "leveled"], ids=["with extents", "without"])
@pytest.mark.parametrize("count", [1, 8])
def test_unreadable_tables_block_no_other_purge_and_are_retried(style, count):
    world = new_world()
    with open_tree(world, compaction_style=style, automatic_compaction=False) as tree:
        for offset in range(count + 1):
            tree.put(key(1, offset), value(1, offset, 2000))
            tree.put(key(2, offset), value(2, offset, 2000))
            tree.flush()
    for path in sorted(tables(world.disk))[:count]:
        world.disk.fail("read", times=None, path=path)
    with open_tree(world) as tree:
        tree.delete_range(b"\2", b"\3")
        wait(world, 10)
        assert "read failed" in tree.stats().background_error
        world.disk.heal()
        assert not is_on_disk(world, value(2, count))
        wait(world, 70)
        assert not is_on_disk(world, b"<2/")
        assert tree.stats().background_error is None
        assert list(tree.keys()) == [key(1, offset) for offset in range(count + 1)]


def test_full_disk_purges_first_the_table_that_needs_the_least_room():
    world = new_world()
    with open_tree(world) as tree:
        for offset, (live, deleted) in enumerate([(50_000, 4000), (4000, 55_000)]):
            tree.put(key(1, offset), value(1, offset, live))
            tree.put(key(2, offset), value(2, offset, deleted))
            tree.flush()
        tree.delete_range(b"\2", b"\3")
        tree.flush()
        world.disk.capacity_bytes = world.disk.used_bytes + 20_000
        wait(world, 10)
        assert not is_on_disk(world, b"<2/")
        assert len(list(tree.keys())) == 2


@pytest.mark.parametrize("entry", [[3, {"another": "layout"}], [[1, b"no version"]]])
def test_extents_of_an_unknown_version_are_rebuilt(tmp_path, entry):
    world = new_world()
    options = Options(**TIERED, scheduler=world.scheduler)
    with LSMTree.open(tmp_path, options) as tree:
        append(tree, [1, 2, 3], range(30))
        expected = dict(tree.scan())
    [path] = tmp_path.glob("MANIFEST-*")
    data = path.read_bytes()
    changed, rest, versions = data[:32], data[32:], set()
    while rest:
        end = 12 + struct.unpack_from("<QI", rest)[1]
        edit, rest = msgpack.unpackb(rest[12:end]), rest[end:]
        if "extents" in edit:
            versions.add(edit["extents"][0])
            edit["extents"] = entry
        payload = msgpack.packb(edit)
        changed += struct.pack("<QI", xxh3_64_intdigest(payload, 1), len(payload)) + payload
    assert versions == {1}
    path.write_bytes(changed)
    with LSMTree.open(tmp_path, options) as tree:
        assert dict(tree.scan()) == expected
        wait(world, 5)
        assert all(table.extents for _, table in tree._store.state.tables.version.tables())
        assert dict(tree.scan()) == expected


def test_many_extents_are_indexed_in_bounded_memory():
    def table(number, rows):
        return 0, TableMeta(number, 1, 1, 0, rows[0][0], rows[-1][1], 0, extents=Extents.of(rows))

    logs = [table(n, [(key(p, n), key(p, n + 1), 1) for p in range(250)]) for n in range(1, 201)]
    tracemalloc.start()
    sublevels = Sublevels.of(logs)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 80 * sublevels.extent_count
    found = [each.number for each, _ in sublevels.overlapping(b"", b"\xff")]
    assert found == [*range(1, 201)] * 250
    wide = table(0, [(b"", b"\xff", 1)])  # reaches across windows
    far = table(1, [(key(1, at), key(1, at + 1), 1) for at in range(9000)])
    assert Sublevels.of([wide, far, table(2, [(b"\2", b"\3", 1)])]).heights == {1: 1, 2: 1}


def test_tables_keep_nothing_for_uncached_blocks():
    with open_tree(new_world(), block_bytes=256, cache_bytes=8192, open_files_max=2) as tree:
        append(tree, [1, 2], range(400), size=260)
        tree.flush()
        assert list(tree.keys(prefix=b"\1")) == [key(1, at) for at in range(400)]
        assert tree.last(b"\2") == (key(2, 399), value(2, 399, 260))
        opened = tree._store.state.tables.by_number.values()
        assert sum(len(table.blocks) for table in opened) < 32
        assert max(len(table.index().last_keys) for table in opened) > 128


@pytest.mark.parametrize("seed", range(sliced(ci=1, full=4)))
def test_first_and_last_match_the_scan(seed):
    draw = random.Random(seed)
    with open_tree(new_world(seed), block_bytes=256, raw_value_bytes=128) as tree:
        for serial in range(300):
            apply_to_tree(tree, random_part(draw, Shape(keys=200, prefixes=4), serial))
            if draw.random() < 0.08:
                tree.flush()
                for prefix in {name[:size] for name, _ in tree.scan() for size in (0, 1, 3)}:
                    found = list(tree.scan(prefix=prefix))
                    assert (tree.first(prefix), tree.last(prefix)) == (found[0], found[-1])


def test_flush_is_behind_from_one_and_a_half_memtables():
    with open_tree(new_world()) as tree:
        append(tree, [1], range(15))
        limits = [Options(**TIERED | {"memtable_bytes": size}) for size in (28_000, 19_000)]
        assert [is_flush_behind(tree._store.state, each) for each in limits] == [False, True]


def test_no_merge_needs_a_busy_table_above_its_inputs():
    """A merge includes the newer tables above it; one may be unreadable, or in another merge."""
    with open_tree(new_world(), automatic_compaction=False) as tree:
        for text in (b"old", b"newer", b"newest"):
            for offset in range(10):
                tree.put(key(1, offset), text)
            tree.flush()
        tree.put(key(2, 0), b"beside")
        tree.flush()
        compactor = tree._compactor.tiered
        sublevels = compactor._version().extent_index()
        due = sorted(sublevels.tables.values(), key=lambda table: table.number)
        *_, newest, beside = due
        plans = compactor._picker.merges(sublevels, due, {newest.number}, 1 << 30)
        assert [plan.inputs for plan in plans] == [(beside,)]
