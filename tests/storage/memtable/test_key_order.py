"""The order of a memtable's keys against a sorted set of all that was added."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

import pytest
from sortedcontainers import SortedList

from streambus_storage._memtable.key_order import RUN_KEYS, SPAN_KEYS, KeyOrder, OrderSnapshot
from tests.support.seeds import chosen_seed
from tests.support.slices import full_only

if TYPE_CHECKING:
    from collections.abc import Callable

END = b"\xff" * 9


def add(order: KeyOrder, key: bytes) -> None:
    order._entries[key] = b""
    if len(order._entries) - order.sorted_count >= RUN_KEYS:
        order.seal()


def read(
    order: KeyOrder,
    moment: OrderSnapshot,
    low: bytes = b"",
    high: bytes = END,
    *,
    reverse: bool = False,
) -> list[bytes]:
    """All keys of a range, in the direction of reading."""
    found: list[bytes] = []
    for keys in order.slices(moment, low, high, 16, reverse=reverse):
        assert keys == sorted(set(keys))
        found += reversed(keys) if reverse else keys
    return found


def random_keys(source: random.Random, count: int) -> list[bytes]:
    return list(dict.fromkeys(source.randbytes(4) for _ in range(count)))


def ascending_keys(source: random.Random, count: int) -> list[bytes]:
    return [b"%08d" % number for number in range(count)]


def descending_keys(source: random.Random, count: int) -> list[bytes]:
    return ascending_keys(source, count)[::-1]


@pytest.mark.parametrize(
    "make",
    [
        random_keys,
        pytest.param(ascending_keys, marks=full_only),
        pytest.param(descending_keys, marks=full_only),
    ],
)
def test_readers_see_stable_keys_during_inserts(
    make: Callable[[random.Random, int], list[bytes]],
) -> None:
    seed = chosen_seed()
    source = random.Random(seed)
    keys = make(source, 30_000)
    order, added = KeyOrder({}), set[bytes]()
    held: list[tuple[OrderSnapshot, set[bytes]]] = []
    while len(added) < len(keys):
        for key in keys[len(added) : len(added) + source.choice((1, 20, 3_000))]:
            add(order, key)
            added.add(key)
        moment = order.snapshot()
        low, high = sorted(source.sample(keys, 2))
        for reverse in (False, True):
            expected = sorted((k for k in added if low <= k < high), reverse=reverse)
            assert read(order, moment, low, high, reverse=reverse) == expected
        if source.random() < 0.1:
            held.append((moment, set(added)))
    for moment, known in [*held, (order.snapshot(), added)]:
        for reverse in (False, True):
            found = read(order, moment, reverse=reverse)
            assert found == sorted(found, reverse=reverse)
            assert len(found) == len(set(found))
            assert known <= set(found)  # later keys may be among them: their entries are too new


def test_paused_readers_continue_after_rebuild() -> None:
    order, keys = KeyOrder({}), [b"%08d" % number for number in range(20_000)]
    for key in keys[1::2]:
        add(order, key)
    readers = [
        order.slices(order.snapshot(), b"", END, 16, reverse=reverse) for reverse in (False, True)
    ]
    found = [set(next(reader)) for reader in readers]
    for key in keys[::2]:
        add(order, key)
    assert read(order, order.snapshot()) == keys
    for reader, seen in zip(readers, found, strict=True):
        for part in reader:
            assert seen.isdisjoint(part)
            seen.update(part)
        assert seen >= set(keys[1::2])


@pytest.mark.parametrize("make", [random_keys, ascending_keys, descending_keys])
def test_short_reads_merge_few_keys(make: Callable[[random.Random, int], list[bytes]]) -> None:
    order = KeyOrder({})
    for added, key in enumerate(make(random.Random(5), 100_000)):
        add(order, key)
        if added % 10_000 == 0:
            assert order.keys_in_range(order.snapshot(), key, END, 9)[0] == key
    order.keys_in_range(order.snapshot(), key, END, 9)
    merged = [len(keys) for keys, _ in order._generation.spans.merged]
    assert max(merged) < 8 * SPAN_KEYS


def test_keys_at_the_ends_are_found() -> None:
    order = KeyOrder({})
    for key in (b"", b"\0", b"\xff" * 8):
        add(order, key)
    order.seal()
    assert read(order, order.snapshot()) == [b"", b"\0", b"\xff" * 8]
    assert read(order, order.snapshot(), b"", b"\0") == [b""]
    assert read(order, order.snapshot(), b"\0", b"\0") == []
    assert read(KeyOrder({}), KeyOrder({}).snapshot(), reverse=True) == []


def test_reads_between_writes_see_every_key_and_make_few_runs() -> None:
    source = random.Random(1)
    keys = random_keys(source, 20_000)
    order, added = KeyOrder({}), SortedList()
    for begin in range(0, len(keys), 25):
        for key in keys[begin : begin + 25]:
            add(order, key)
            added.add(key)
        moment = order.snapshot()
        low, high = sorted(source.sample(keys, 2))
        first, last = added.bisect_left(low), added.bisect_left(high)
        assert order.keys_in_range(moment, low, high, 10) == added[first : min(first + 10, last)]
        found = order.keys_in_range(moment, low, high, 10, reverse=True)
        assert found == added[max(first, last - 10) : last]
        assert order.count(moment, low, high) == last - first
    count, key_at = order.positions(moment, low, high)
    assert sorted(map(key_at, range(count))) == added[first:last]
    assert len(order._runs) == 2
