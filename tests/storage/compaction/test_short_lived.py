"""Range deletes in short-lived partitions free their space within minutes, at a bounded cost."""

import pytest

from streambus_storage import InvalidTypeError
from tests.storage.compaction.test_tiered import append, is_on_disk, key, open_tree, value, wait
from tests.storage.scenarios.disk import new_world

ALL, SHORT = range(1, 11), (2, 5, 8)
PROMISED_S = 125


@pytest.fixture
def world():
    return new_world()


@pytest.fixture
def tree(world):
    with open_tree(world, purge_seconds=6 * 3600) as opened:
        yield opened


def mark(tree, partitions):
    tree.set_short_lived(bytes([each]) for each in partitions)


def trim(tree, partitions, offset):
    for each in partitions:
        tree.delete_range(key(each, 0), key(each, max(0, offset)))


def overhead(tree):
    return tree.stats().table_bytes / sum(len(data) for _, data in tree.scan())


def test_separate_tables_are_dropped_unread(world, tree):
    mark(tree, SHORT)
    append(tree, ALL, range(20))
    tree.flush()
    trim(tree, SHORT, 20)
    wait(world, 2)
    assert overhead(tree) < 1.05
    assert tree.stats().compaction_bytes < 2000


@pytest.mark.parametrize("marked", [SHORT, ALL], ids=["long-lived", "short-lived"])
def test_idle_tree_frees_tables_that_are_shared_with_other_partitions(world, tree, marked):
    append(tree, ALL, range(100))
    mark(tree, marked)
    trim(tree, SHORT, 90)
    expected = dict(tree.scan())
    assert overhead(tree) > 1.3
    wait(world, PROMISED_S)
    assert overhead(tree) < 1.05
    assert dict(tree.scan()) == expected


def test_small_partition_leaves_the_tables_of_long_lived_ones(world, tree):
    append(tree, ALL, range(30))
    mark(tree, [2])
    trim(tree, [2], 30)
    wait(world, PROMISED_S)
    assert not is_on_disk(world, b"<2/")


@pytest.mark.parametrize("marked", [[], [3], ALL], ids=["none", "another", "all"])
def test_other_garbage_waits_and_is_reported(world, tree, marked):
    append(tree, ALL, range(30))
    tree.flush()
    mark(tree, marked)
    trim(tree, [2], 30)
    tree.flush()
    wait(world, 1000)
    assert is_on_disk(world, value(2, 10))
    assert tree.stats().reclaimable_bytes == pytest.approx(30 * 2000, rel=0.1)
    tree.purge()
    wait(world, 1)
    assert tree.stats().reclaimable_bytes == 0


def test_staggered_retention_bounds_space_and_writes(world, tree):
    """Each partition loses a whole segment at a time, and no two do so in the same minute."""
    short = ALL[:8]
    mark(tree, short)
    for minute in range(80):
        append(tree, ALL, range(3 * minute, 3 * minute + 3))
        trim(tree, [short[minute % 8]], 3 * minute - 12)
        wait(world, 60)
        assert overhead(tree) < 1.5
    assert tree.stats().write_amplification < 4


@pytest.mark.parametrize("prefixes", [b"\1", ["a"], [bytearray(1)]])
def test_prefixes_must_be_bytes(tree, prefixes):
    with pytest.raises(InvalidTypeError, match="must be bytes"):
        tree.set_short_lived(prefixes)
