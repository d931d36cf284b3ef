"""Range deletes as intervals, against a model of single keys."""

from __future__ import annotations

import itertools
import random

from hypothesis import given
from hypothesis import strategies as st

from streambus_storage._memtable.range_tombstones import (
    RangeTombstones,
    contains_key,
    covers,
    flatten,
    subtract_ranges,
    union,
)

KEYS = [bytes((letter,)) for letter in range(20)]
edges = st.integers(0, 19)
ranges = st.tuples(edges, edges).map(lambda pair: (KEYS[min(pair)], KEYS[max(pair)]))


def built(deletes: list[tuple[bytes, bytes]]) -> RangeTombstones:
    intervals = RangeTombstones()
    for sequence, (start, stop) in enumerate(deletes, 1):
        intervals = intervals.add(start, stop, sequence)
    return intervals


def model(deletes: list[tuple[bytes, bytes]]) -> dict[bytes, int]:
    newest: dict[bytes, int] = {}
    for sequence, (start, stop) in enumerate(deletes, 1):
        newest.update({key: sequence for key in KEYS if start <= key < stop})
    return newest


def assert_sound(intervals: RangeTombstones) -> None:
    rows = list(intervals)
    assert all(start < stop for start, stop, _ in rows)
    assert all(left[1] <= right[0] for left, right in itertools.pairwise(rows))


@given(st.lists(ranges, max_size=12))
def test_tombstones_track_newest_delete_per_key(deletes: list[tuple[bytes, bytes]]) -> None:
    intervals, expected = built(deletes), model(deletes)
    assert_sound(intervals)
    assert {key: intervals.covering_sequence(key) for key in KEYS} == {
        k: expected.get(k, -1) for k in KEYS
    }
    flat = flatten(intervals)
    assert all(contains_key(flat, key) == (key in expected) for key in KEYS)
    assert all(left[1] < right[0] for left, right in itertools.pairwise(flat))


@given(st.lists(ranges, max_size=8), st.lists(ranges, max_size=8))
def test_tombstone_overlay_matches_incremental_adds(
    older: list[tuple[bytes, bytes]], newer: list[tuple[bytes, bytes]]
) -> None:
    joined = flatten(built(newer))
    overlaid = built(older).add_ranges(joined, 100)
    assert_sound(overlaid)
    expected = model(older) | dict.fromkeys(model(newer), 100)
    assert {key: overlaid.covering_sequence(key) for key in KEYS} == {
        k: expected.get(k, -1) for k in KEYS
    }


@given(st.lists(ranges, max_size=10), edges, ranges)
def test_tombstones_above_sequence_are_clipped_to_range(
    deletes: list[tuple[bytes, bytes]], sequence: int, within: tuple[bytes, bytes]
) -> None:
    found = built(deletes).deleted_after(sequence, *within)
    expected = {k for k, s in model(deletes).items() if s > sequence and within[0] <= k < within[1]}
    assert {key for key in KEYS if contains_key(found, key)} == expected


@given(st.lists(ranges, max_size=8), st.lists(ranges, max_size=8), ranges)
def test_union_and_visible_agree_with_sets(
    left: list[tuple[bytes, bytes]], right: list[tuple[bytes, bytes]], whole: tuple[bytes, bytes]
) -> None:
    joined = union(flatten(built(left)), flatten(built(right)))
    gone = set(model(left)) | set(model(right))
    assert {key for key in KEYS if contains_key(joined, key)} == gone
    shown = subtract_ranges(*whole, joined)
    assert {k for k in KEYS if contains_key(shown, k)} == {
        k for k in KEYS if whole[0] <= k < whole[1] and k not in gone
    }
    if whole[0] < whole[1]:
        assert covers(joined, *whole) == (not shown)


def test_many_tombstones_match_a_list() -> None:
    source, tombstones, newest = random.Random(1), RangeTombstones(), [-1] * 5000
    keys = [b"%04d" % number for number in range(5001)]
    for sequence in range(3000):
        low = source.randrange(5000)
        high = min(5000, low + (1500 if sequence % 700 == 0 else source.randint(1, 5)))
        before, rows = tombstones, list(tombstones)
        tombstones = tombstones.add(keys[low], keys[high], sequence)
        newest[low:high] = [sequence] * (high - low)
        if sequence % 50 == 0:
            assert list(before) == rows
            assert list(map(tombstones.covering_sequence, keys[:-1])) == newest
            start, stop = sorted(source.sample(keys, 2))
            inside = [row for row in tombstones if row[0] < stop and start < row[1]]
            assert tombstones.overlapping(start, stop) == inside
            assert tombstones.overlapping(start, stop, 200, reverse=True) == inside[::-1][:200]
