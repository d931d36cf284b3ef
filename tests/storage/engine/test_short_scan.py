"""A scan with a limit returns the first entries of the scan without one."""

from __future__ import annotations

from bisect import bisect_left
from itertools import islice
from typing import TYPE_CHECKING

import pytest

from streambus_storage import ClosedError, LSMTree, Options
from streambus_storage.testing import random_source
from tests.storage.model import (
    Delete,
    Model,
    Put,
    Shape,
    apply_to_tree,
    random_key,
    random_operation,
)
from tests.storage.option_sets import random_options
from tests.support.sizes import sized

if TYPE_CHECKING:
    from pathlib import Path

SHAPE = Shape(keys=150, value_bytes_max=200)


@pytest.mark.parametrize("seed", range(sized(ci=2, drill=8)))
def test_limited_scan_is_prefix_of_full_scan(tmp_path: Path, seed: int) -> None:
    draw = random_source(seed, "few")
    options = Options(**{**random_options(draw), "helper_processes": False, "reserve_bytes": 0})
    model = Model()
    with LSMTree.open(tmp_path / "tree", options) as tree:
        for serial in range(700):
            operation = random_operation(draw, SHAPE, serial)
            if seed % 2 and not isinstance(operation, Put | Delete):
                continue  # a range delete leaves most scans to the general way
            model.apply(operation)
            apply_to_tree(tree, operation)
            if draw.random() < 0.02:
                tree.flush()
            if draw.random() < 0.5:
                continue
            start, limit, reverse = (
                random_key(draw, SHAPE),
                draw.randint(0, 30),
                draw.random() < 0.5,
            )
            stop = draw.choice((None, start + b"\xff", b"c/3"))
            if stop is not None and stop < start:
                continue
            found = list(tree.scan(start, stop, limit=limit, reverse=reverse))
            expected = list(islice(model.scan(start, stop, reverse=reverse), limit))
            assert found == expected, (seed, serial, start, stop, limit, reverse)
            keys = list(tree.keys(start, stop, limit=limit, reverse=reverse))
            assert keys == [key for key, _ in expected]
            inside = tree.prefixed(b"b").scan(limit=limit, reverse=reverse)
            wanted = islice(model.scan(prefix=b"b", reverse=reverse), limit)
            assert list(inside) == [(key[1:], value) for key, value in wanted]


def test_limited_scan_of_merged_spans_is_prefix_of_full_scan(tmp_path: Path) -> None:
    """Only memtables of thousands of keys have spans."""
    draw = random_source(1, "spans")
    expected: dict[bytes, bytes] = {}
    with LSMTree.open(tmp_path / "tree", Options(helper_processes=False, reserve_bytes=0)) as tree:
        for turn, writes in enumerate((2_000, 14_000, 1_400, 30)):
            with tree.batch() as batch:
                for _ in range(writes):
                    key = b"%05d" % draw.randrange(20_000)
                    if draw.random() < 0.05:
                        batch.delete(key)
                        expected.pop(key, None)
                    else:
                        batch.put(key, expected.setdefault(key, b"") + b"%d" % turn)
                        expected[key] += b"%d" % turn
            if turn == 0:
                tree.flush()
            ordered = sorted(expected.items())
            for _ in range(600):
                first, limit = draw.randrange(20_000), draw.randint(1, 60)
                start, stop = b"%05d" % first, b"%05d" % (first + draw.randrange(200))
                wanted = ordered[bisect_left(ordered, (start,)) : bisect_left(ordered, (stop,))]
                assert list(tree.scan(start, stop, limit=limit)) == wanted[:limit]


def test_short_scan_pins_snapshot_and_tree(tmp_path: Path) -> None:
    tree = LSMTree.open(tmp_path / "tree")
    for number in range(10):
        tree.put(b"%d" % number, b"old")
    scan = tree.scan(limit=3)
    tree.put(b"0", b"new")
    tree.delete(b"1")
    assert list(scan) == [(b"0", b"old"), (b"1", b"old"), (b"2", b"old")]
    assert list(scan) == []
    closed, left = tree.scan(limit=3), tree.scan(limit=3)
    closed.close()
    for _ in range(2):
        with pytest.raises(ClosedError, match="scan is closed"):
            next(closed)
    tree.close()
    with pytest.raises(ClosedError, match="tree is closed"):
        next(left)
