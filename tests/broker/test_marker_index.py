"""The marker index against a plain list of offsets."""

from random import Random

import pytest

from streambus_broker.log.marker_index import SPANS_MAX, MarkerIndex, subtract_ranges


@pytest.mark.parametrize("seed", range(5))
def test_counts_are_exact_after_reading_and_never_too_high(seed):
    random, end = Random(seed), 1000 * seed
    markers, index = list(range(0, end, 7)), MarkerIndex(end)

    def count(start, stop):
        return sum(start <= each < stop for each in markers)

    for _ in range(60):
        for _ in range(50):
            end += random.randint(1, 9)
            markers.append(end - 1)
            index.add(end - 1)
        if random.random() < 0.2:
            end -= random.randrange(min(end, 600))
            markers = [each for each in markers if each < end]
            index.truncate(end)
        start, stop = sorted(random.randint(0, end) for _ in range(2))
        assert index.count(start, stop) <= count(start, stop)
        while unknown := index.first_unknown(start, stop):
            low, high = unknown[0], min(unknown[1], unknown[0] + 200)
            index.fill(low, high, count(low, high))
        assert index.count(start, stop) == count(start, stop)
        assert len(index._counts) <= SPANS_MAX + 2


def test_nothing_is_read_near_the_end_or_without_markers():
    index = MarkerIndex()
    assert index.first_unknown(5, 10**9) is None
    for offset in range(9, 100_000, 10):
        index.add(offset)
    assert index.first_unknown(99_505, 100_000) is None
    assert index.count(99_505, 100_000) == 50


def test_finished_ranges_are_left_out():
    assert subtract_ranges(3, 20, [(0, 4), (6, 8), (18, 30)]) == [(4, 6), (8, 18)]
    assert subtract_ranges(5, 2, []) == []
