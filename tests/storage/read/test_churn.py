"""The work of an operation follows the live data, not the history. Work is counted in lines run."""

from collections import deque
from itertools import islice, repeat

import pytest

from bench.storage import churn
from streambus_storage import Expiring, LSMTree
from tests.broker.matrices import diagonal
from tests.storage.scenarios.disk import PATH, new_world
from tests.support.counting import Work


def open_tree(world, style="leveled", **options):
    return LSMTree.open(PATH, world.options(**churn.STYLES[style], **options))


def run(steps, count):
    deque(islice(steps, count), maxlen=0)


def lines(steps, count):
    with Work() as work:
        run(steps, count)
    return work.lines


@pytest.mark.parametrize("name", churn.WORKLOADS)
def test_workload_does_not_slow_down(name):
    with open_tree(new_world()) as tree:
        steps = churn.WORKLOADS[name](tree)
        run(steps, 200)
        early = lines(steps, 64)
        run(steps, 2000)
        assert lines(steps, 64) <= 2 * early


@diagonal
@pytest.mark.parametrize("deletes", churn.DELETES)
@pytest.mark.parametrize("place", ["memtable", *churn.STYLES])
def test_operations_skip_deleted_keys(deletes, place):
    def costs(count):
        style = "leveled" if place == "memtable" else place
        with open_tree(new_world(), style, automatic_compaction=False) as tree:
            churn.leave_history(tree, count, deletes, flush=place == style)
            for name, call in churn.OPERATIONS.items():
                steps = map(call, repeat(tree))
                run(steps, 2)
                yield name, lines(steps, 2)

    short = dict(costs(300))
    assert {name: cost for name, cost in costs(3000) if cost > 2 * short[name]} == {}


def test_secondary_skips_the_jobs_that_its_writer_deleted():
    world = new_world()
    with open_tree(world) as tree, LSMTree.open(PATH, world.options(), read_only=True) as reader:
        jobs = churn.WORKLOADS["queue of 100"](tree)
        steps = ((run(jobs, 20), reader.catch_up(), reader.first()) for _ in repeat(None))
        costs = []
        for count in (10, 100):
            run(steps, count)
            run(jobs, 20)
            reader.catch_up()
            costs.append(lines(map(LSMTree.first, [reader]), 1))
        assert costs[1] <= 2 * costs[0]


@pytest.mark.parametrize("style", churn.STYLES)
@pytest.mark.parametrize("flush_puts", [False, True])
def test_tombstones_leave_the_disk_without_further_writes(style, flush_puts):
    world = new_world()
    with open_tree(world, style) as tree:
        churn.leave_history(tree, 3000, "point", flush=flush_puts)
        tree.flush()
        world.scheduler.wait(lambda: False, 5)
        assert tree.verify().entries == tree.count() == 10


def test_refreshed_and_deleted_entries_leave_no_deadlines():
    with open_tree(new_world()) as tree:
        cache = Expiring(tree, clock=lambda: 1e9)
        for seconds in (1, 2, 3, 3):
            cache.put(b"key", b"", ttl_seconds=seconds)
            assert tree.count() == 2
        cache.delete(b"key")
        assert tree.count() == 0


def test_scan_skips_deleted_keys_that_follow_live_ones():
    def cost(count):
        with open_tree(new_world()) as tree:
            for number in range(150):
                tree.put(b"a%d" % number, b"")
            for number in range(count):
                tree.delete(churn.ascending(number))
            steps = map(list, repeat(tree))
            run(steps, 2)
            return lines(steps, 1)

    assert cost(2500) <= 2 * cost(250)
