"""The memtable against a list of everything that was ever written."""

from __future__ import annotations

import random
import tracemalloc
from typing import TYPE_CHECKING

import pytest
from hypothesis import given
from hypothesis import strategies as st

from streambus_storage._memtable.memtable import MemTable

if TYPE_CHECKING:
    from streambus_storage._memtable.range_tombstones import RangeTombstones

keys = st.integers(0, 30).map(lambda number: b"%02d" % number)
operations = st.lists(
    st.one_of(
        st.tuples(st.just("put"), keys, st.binary(max_size=3)),
        st.tuples(st.just("delete"), keys, st.none()),
        st.tuples(st.just("range"), keys, keys),
        st.tuples(st.just("snapshot"), st.none(), st.none()),
        st.tuples(st.just("order"), st.none(), st.none()),
    ),
    max_size=60,
)


@given(operations)
def test_memtable_isolates_snapshots(
    steps: list[tuple[str, bytes | None, bytes | None]],
) -> None:
    table = MemTable(1, 1)
    present: dict[bytes, bytes | None] = {}
    moments: list[tuple[int, RangeTombstones, dict[bytes, bytes | None]]] = []
    sequence = 0
    for kind, first, second in steps:
        newest = moments[-1][0] if moments else -1
        if kind == "snapshot":
            table.tracks_sequences = True  # as a `View` does
            moments.append((sequence, table.range_tombstones, dict(present)))
        elif kind == "order":
            table.order.snapshot()
        elif kind == "range":
            assert first is not None
            assert second is not None
            sequence += 1
            table.delete_range(sequence, first, second)
            present.update({key: None for key in present if first <= key < second})
        else:
            assert first is not None
            sequence += 1
            table.put(sequence, first, second, newest)
            present[first] = second
    moments.append((sequence, table.range_tombstones, dict(present)))
    order = table.order.snapshot()
    for moment, intervals, expected in moments:
        for key in expected:
            known, value = table.get_at(key, moment, intervals)
            assert known
            assert value == expected[key]
        for reverse in (False, True):
            found: list[tuple[bytes, bytes | None]] = []
            for part in table.slices(order, moment, intervals, b"05", b"25", 3, reverse=reverse):
                pairs = list(zip(*part, strict=True))
                found += reversed(pairs) if reverse else pairs
            within = {k: v for k, v in expected.items() if b"05" <= k < b"25"}
            assert found == sorted(within.items(), reverse=reverse)


def test_memtable_drops_versions_that_no_snapshot_can_see() -> None:
    table = MemTable(1, 1)
    table.tracks_sequences = True
    for sequence in range(1, 100):
        table.put(sequence, b"k", b"%d" % sequence, 50)
    newest, _, older = table.entry(b"k")
    assert newest == 99
    assert [entry[0] for entry in older] == list(range(1, 51))


def test_memtable_prunes_only_the_versions_of_closed_snapshots():
    source, table = random.Random(1), MemTable(1, 1)
    table.tracks_sequences = True
    snapshots = table.snapshots = []
    for sequence in range(1, 500):
        table.put(sequence, b"k", b"%d" % sequence, max(snapshots, default=-1))
        if source.random() < 0.7:
            snapshots.append(sequence)
        if len(snapshots) > 10:
            snapshots.remove(source.choice(snapshots))
        for each in snapshots:
            assert table.get_at(b"k", each, table.range_tombstones) == (True, b"%d" % each)
    assert table.get_at(b"k", 0, table.range_tombstones) == (False, None)
    assert len(table.entry(b"k")[2]) <= 21


@pytest.mark.parametrize("is_numbered", [False, True])
@pytest.mark.parametrize("middle", [b"2", b"", None])
def test_memtable_columns_equal_single_puts(is_numbered: bool, middle: bytes | None) -> None:
    one, many = MemTable(1, 1), MemTable(1, 1)
    one.tracks_sequences = many.tracks_sequences = is_numbered
    columns = [b"b", b"a", b"c"], [b"1", middle, b"3"]
    for repeat in range(2):  # the second time all keys are there already
        many.put_batch(1 + 3 * repeat, *columns, 5 + len(middle or b""), -1)
        for at, (key, value) in enumerate(zip(*columns, strict=True)):
            one.put(1 + 3 * repeat + at, key, value, -1)
        assert [*map(one.get_latest, columns[0])] == [*map(many.get_latest, columns[0])]
        assert one.user_bytes == many.user_bytes == (1 + repeat) * (5 + len(middle or b""))
    assert one.entries == many.entries
    assert one.last_sequence == many.last_sequence == 6


@pytest.mark.parametrize("is_numbered", [False, True])
def test_memtable_size_approximates_memory_use(is_numbered: bool) -> None:
    table = MemTable(1, 1)
    table.tracks_sequences = is_numbered
    tracemalloc.start()
    try:
        for sequence in range(1, 18_000):
            table.put(sequence, b"%016d" % sequence, b"%0100d" % sequence, -1)
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert table.bytes == pytest.approx(held, rel=0.1)
