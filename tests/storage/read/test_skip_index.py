"""Readers that skip deleted keys agree with a dictionary, whatever is written among those keys."""

import random
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import count, islice

import pytest

from streambus_storage import ConflictError, LSMTree, Options
from tests.storage.option_sets import random_options
from tests.storage.scenarios.disk import PATH, new_world, open_tree
from tests.support.sizes import sized

KEYS = [b"%03d" % (number // 2) + b"\0" * (number % 2) for number in range(600)]


def write(source, target, model):
    at, kind = source.randrange(len(KEYS)), source.random()
    keys = KEYS[at : at + source.choice((1, 30, 200))]
    if kind < 0.45:
        for key in keys if kind < 0.06 else source.sample(KEYS, 2):
            model[key] = source.randbytes(source.choice((0, 4, 100)))
            target.put(key, model[key])
    elif kind < 0.9:
        for key in keys:
            target.delete(key)
            model.pop(key, None)
    else:
        width = source.choice((1, 20))
        for begin in range(at, len(KEYS) - width, width + 2)[:8]:
            target.delete_range(KEYS[begin], KEYS[begin + width])
            for key in KEYS[begin : begin + width]:
                model.pop(key, None)


def check(source, reader, model):
    low, high = sorted(source.sample(KEYS, 2)) if source.random() < 0.5 else (b"", b"z")
    reverse, limit = source.random() < 0.5, source.choice((None, None, 1, 5, 200))
    expected = sorted((pair for pair in model.items() if low <= pair[0] < high), reverse=reverse)
    assert list(reader.scan(low, high, reverse=reverse, limit=limit)) == expected[:limit]
    assert reader.first() == min(model.items(), default=None)
    assert reader.last() == max(model.items(), default=None)


def transact(source, tree, model):
    scans = []
    with tree.transaction() as own:
        for _ in range(10):
            write(source, own, model)
            check(source, own, model)
            scan = own.scan()
            scans = [*scans[-2:], (list(islice(scan, 1)), scan, sorted(model.items()))]
            check(source, tree, dict(tree.scan()))
    for head, scan, expected in scans:
        assert [*head, *scan] == expected


@pytest.mark.parametrize("seed", range(sized(ci=1, drill=8)))
def test_all_readers_match_a_dictionary(seed):
    source, world, model = random.Random(seed), new_world(seed, eagerness=0.5), {}
    for _ in range(2):
        options = random_options(source) | {"memtable_bytes": source.choice((200_000, 1 << 24))}
        with (
            open_tree(world, **options) as tree,
            LSMTree.open(PATH, world.options(**options), read_only=True) as reader,
        ):
            snapshots = []
            for _ in range(100):
                kind = source.random()
                if kind < 0.6:
                    write(source, tree, model)
                elif kind < 0.7:
                    with tree.batch() as batch:
                        write(source, batch, model)
                elif kind < 0.74:
                    transact(source, tree, model)
                elif kind < 0.77:
                    loaded = dict.fromkeys(sorted(source.sample(KEYS, 5)), b"loaded")
                    tree.ingest(loaded.items())
                    model |= loaded
                elif kind < 0.8:
                    tree.flush()
                else:
                    reader.catch_up()
                    check(source, reader, model)
                    source.shuffle(snapshots)
                    snapshots[3:] = [(source.choice((tree, reader)).snapshot(), dict(model))]
                check(source, *source.choice([*snapshots, (tree, model)]))
                check(source, tree, model)
            tree.delete(b"absent", sync=True)
            world = world.power_cut("random", seed=seed)


@pytest.mark.parametrize("flush", [False, True])
@pytest.mark.parametrize(("key", "conflicts"), [(KEYS[50], True), (b"z", False)])
def test_put_among_skipped_keys_conflicts(flush, key, conflicts):
    with open_tree(new_world()) as tree:
        for each in KEYS:
            tree.delete(each)
        tree.put(b"job", b"")
        assert tree.count() == 1
        own = tree.transaction()
        own.delete(own.first()[0])
        tree.put(key, b"")
        if flush:
            tree.flush()
        if conflicts:
            with pytest.raises(ConflictError):
                own.commit()
        else:
            own.commit()
        assert tree.first() == (key, b"")


def test_threads_take_every_job_once(tmp_path):
    def take(own):
        key, _ = own.first()  # each thread puts before it takes, so there is a job
        own.delete(key)
        return key

    def work(keys):
        taken = []
        for key in keys:
            tree.put(key, b"")
            taken.append(tree.transact(take, attempts_max=10**6))
        return taken

    keys = [b"%04d" % number for number in random.Random(1).sample(range(2000), 2000)]
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        with (
            LSMTree.open(tmp_path, Options(memtable_bytes=200_000)) as tree,
            ThreadPoolExecutor(4) as pool,
        ):
            parts = pool.map(work, [keys[at::4] for at in range(4)])
            assert sorted(key for part in parts for key in part) == sorted(keys)
    finally:
        sys.setswitchinterval(interval)


@pytest.mark.parametrize(("end", "step"), [("first", 1), ("last", -1)])
def test_queue_returns_jobs_that_are_put_back(end, step):
    source, world, model = random.Random(1), new_world(), {}
    keys = KEYS[::step]
    with (
        open_tree(world, memtable_bytes=1 << 24, raw_value_bytes=1000) as tree,
        LSMTree.open(PATH, world.options(), read_only=True) as reader,
    ):
        for at, key in enumerate(keys):
            model[key] = bytes(source.choice((0, 4, 2000)))
            tree.put(key, model[key])
            kind, old = source.random(), source.choice(keys[: at + 1])
            if kind < 0.01:
                tree.ingest([(old, b"again")])
            elif kind < 0.05:
                tree.put(old, b"again")
            if kind < 0.05:
                model[old] = b"again"
            while len(model) > 5:
                reader.catch_up()
                head = sorted(model.items())[::step][0]
                assert getattr(tree, end)() == getattr(reader, end)() == head
                del tree[head[0]], model[head[0]]


def test_first_sees_a_job_that_a_batch_moves_into_the_skipped_range():
    """The batch commits before each line of `first` in turn, as another thread's might."""

    def trace(*_):
        nonlocal lines_left
        if not tree._store.write_lock.locked():
            lines_left -= 1
            if not lines_left:
                with tree.batch() as batch:
                    batch.delete(b"x")
                    batch.put(KEYS[5], b"job")
        return trace

    before = sys.gettrace()
    for lines in count(1):
        with open_tree(new_world(), memtable_bytes=1 << 24) as tree:
            for key in KEYS[:40]:
                tree.delete(key)
            assert not tree.count(stop=b"1")
            tree.put(b"x", b"job")
            tree.put(b"y", b"later")
            lines_left = lines
            sys.settrace(trace)
            try:
                found = tree.first()
            finally:
                sys.settrace(before)
            assert found[1] == b"job"
            if lines_left > 0:
                break
            assert tree.first() == (KEYS[5], b"job")
