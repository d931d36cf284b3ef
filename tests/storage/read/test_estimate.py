"""Estimates do not count deleted keys."""

import pytest

from tests.broker.matrices import diagonal
from tests.storage.option_sets import first_byte
from tests.storage.scenarios.disk import new_world, open_tree

COUNT = 4000


def key(number):
    return b"%06d" % number


def delete_each(view, numbers):
    with view.batch() as batch:
        for number in numbers:
            batch.delete(key(number))


def delete_many_ranges(view):
    for number in range(0, COUNT, 100):
        view.delete_range(key(number), key(number + 30))


def clear_and_refill(view):
    view.delete_range(None, None)
    for number in range(100):
        view.put(key(number), bytes(50))


DELETES = {
    "every fifth": lambda view: delete_each(view, range(0, COUNT, 5)),
    "a queue's head": lambda view: delete_each(view, range(COUNT - 500)),
    "all": lambda view: delete_each(view, range(COUNT)),
    "missing keys": lambda view: delete_each(view, range(COUNT, 2 * COUNT)),
    "a range": lambda view: view.delete_range(key(500), key(3000)),
    "many ranges": delete_many_ranges,
    "cleared": lambda view: view.delete_range(None, None),
    "refilled": clear_and_refill,
}


@diagonal
@pytest.mark.parametrize("deletes", DELETES)
@pytest.mark.parametrize("flushed", ["nothing", "puts", "both", "both, tiered"])
def test_estimate_follows_deletes(deletes, flushed):
    options = {"memtable_bytes": 1 << 26, "table_bytes": 100_000, "block_bytes": 2048}
    if "tiered" in flushed:
        options |= {"compaction_style": "tiered", "key_partitioner": first_byte}
    with open_tree(new_world(), automatic_compaction=False, **options) as tree:
        view = tree.named("b")
        for each, count in ((tree.named("a"), 300), (view, COUNT), (tree.named("c"), 300)):
            with each.batch() as batch:
                for number in range(count):
                    batch.put(key(number), bytes(50))
        if flushed != "nothing":
            tree.flush()
        with view.snapshot() as before:
            DELETES[deletes](view)
            if "both" in flushed:
                tree.flush()
            assert abs(before.estimate().entries - COUNT) <= 70
        for bounds in ((None, None), (key(2000), key(3800))):
            exact, size = view.count(*bounds), view.estimate(*bounds)
            assert abs(size.entries - exact) <= 70 + exact // 10
            assert 25 * size.entries <= size.bytes <= 150 * size.entries
            assert exact or size == (0, 0)
        assert abs(tree.named("c").estimate().entries - 300) <= 70


def test_estimate_without_deletes_reads_no_data_block():
    with open_tree(new_world(), cache_bytes=0) as tree:
        tree.ingest((key(number), b"v") for number in range(COUNT))
        tree.put(key(5), b"")
        assert abs(tree.estimate(key(100), key(3100)).entries - 3000) < 30
        assert tree.stats().cache_misses == 0
