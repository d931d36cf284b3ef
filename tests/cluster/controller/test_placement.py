"""Replicas are spread over hosts, racks and brokers."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from streambus_broker.controller.placement import Level6Placer, Placer
from streambus_protocol import FailureDomains
from tests.support.layouts import LAYOUTS, crowding, least_crowding, sites


def placer(layout, assignments=(), down=(), kind=Placer):
    brokers = {each for each, _, _ in sites(layout)}
    return kind(FailureDomains(sites(layout)), brokers, brokers - set(down), assignments)


@given(LAYOUTS, st.integers(1, 5), st.integers(1, 20))
def test_new_partitions_are_spread_as_well_as_possible(layout, factor, count):
    factor = min(factor, len(sites(layout)))
    for replicas in placer(layout).place(count, factor):
        assert len(set(replicas)) == factor
        assert crowding(layout, replicas) == least_crowding(layout, factor)


@given(st.integers(1, 7), st.integers(1, 5), st.integers(1, 60))
def test_without_racks_leaders_and_replicas_are_even(brokers: int, factor: int, count: int) -> None:
    factor, ids = min(factor, brokers), range(1, brokers + 1)
    placed = placer("- " * brokers).place(count, factor)
    leaders = Counter(replicas[0] for replicas in placed)
    replicas = Counter(each for replicas in placed for each in replicas)
    assert max(leaders.values()) - min(leaders[each] for each in ids) <= 1
    assert max(replicas.values()) - min(replicas[each] for each in ids) <= factor
    assert placed == placer("- " * brokers, kind=Level6Placer).place(count, factor)


def test_an_empty_broker_is_filled_first() -> None:
    assert placer("- - -", [(1, 2), (2, 1)] * 3).place(3, 1) == [(3,)] * 3


def test_replicas_are_added_on_new_racks_and_taken_without_the_leader() -> None:
    assert placer("a a b").extend((1,), 2) == (1, 3)
    assert placer("- - -").trim((1, 2, 3), 2, leader=3) == (1, 3)
    assert placer("- - -").trim((1, 2, 3), 2, leader=1) == (1, 2)
    assert placer("a a b").trim((1, 2, 3), 2, leader=1) == (1, 3)
    assert placer("a a b").trim((1, 2, 3), 2, leader=1, live=(1, 2)) == (1, 2)


def test_a_rack_that_is_down_gets_replicas_unless_writes_need_them():
    without_c = placer("a a b b c c", down=(5, 6))
    assert {each[2] for each in without_c.place(6, 3)} == {5, 6}
    assert max(map(max, without_c.place(6, 3, min_in_sync=3))) == 4
    assert max(map(max, without_c.place(6, 2))) == 4
    assert all(5 in each for each in placer("a a b b c c", down=[6]).place(6, 3))


def test_level_6_keeps_the_choices_of_its_release():
    assert placer("a a b c", down=[4], kind=Level6Placer).place(1, 3) == [(1, 3, 2)]
    assert placer("a a b", kind=Level6Placer).trim((1, 2, 3), 2, leader=1) == (1, 2)
    assert placer("a a b", kind=Level6Placer).substitute((1,), 2) == 2


@pytest.mark.parametrize("kind", [Placer, Level6Placer])
def test_many_partitions_are_placed_as_one_after_the_other(kind) -> None:
    """All releases must agree on placements, so the shortcut for cycles must change nothing."""
    random = Random(1)
    for _ in range(100):
        ids = range(1, random.randint(2, 6))
        layout = " ".join(random.choice("--ab") for _ in ids)
        existing = [random.sample(ids, random.choice(ids)) for _ in range(random.randrange(6))]
        down = [each for each in ids if random.random() < 0.1]
        ours, theirs = (placer(layout, existing, down, kind) for _ in range(2))
        factor, turn = random.choice(ids), random.randrange(9)
        one_by_one = [theirs.extend((), factor, turn + index) for index in range(52)]
        assert ours.place(47, factor, turn) + ours.place(5, factor, turn + 47) == one_by_one
        assert ours.replica_counts == theirs.replica_counts
