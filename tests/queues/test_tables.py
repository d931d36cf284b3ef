"""The packed tables of a queue behave like plain dictionaries."""

from random import Random

import pytest

from streambus_broker.queues.active_keys import ActiveKeys
from streambus_broker.queues.locks import Lock, LockTable
from streambus_broker.queues.pages import BLOCKED, NEW, PageTable

pytestmark = pytest.mark.parametrize("seed", range(3))


def by_offset(locks):
    return {offset: lock[2:] for lock in locks for offset in range(lock.start, lock.stop)}


def test_locks_are_split_and_checked_by_offset(seed):
    random, table, model = Random(seed), LockTable(), {}
    for step in range(3_000):
        start, owner, attempt = random.randrange(30), random.choice("ab"), random.randrange(3)
        offsets = range(start, stop := start + random.randint(1, 6))
        found = [model.get(offset) for offset in offsets]
        is_held = all(each and each[0] is owner and attempt in (0, each[1]) for each in found)
        assert table.holds(owner, start, stop, attempt) == is_held
        if is_held:
            assert by_offset(table.remove(start, stop)) == {at: model.pop(at) for at in offsets}
        elif not any(found):
            table.add(lock := Lock(start, stop, owner, attempt or 1, step, step))
            model |= by_offset([lock])
        assert (by_offset(table.locks), table.record_count) == (model, len(model))


def test_keys_keep_their_order_whether_packed_or_not(seed):
    random, keys, model = Random(seed), ActiveKeys(unpacked_max=5), {}
    for offset in range(5_000):
        key = 1 + random.randrange(10) * 4_093 + random.randrange(2)  # two buckets
        if (offsets := model.setdefault(key, [])) and random.random() < 0.6:
            del offsets[0]
            assert keys.advance([key]) == dict.fromkeys(offsets[:1], key)
        else:
            assert keys.add(offset, [key, 0]) == ([offset] if offsets else [])
            offsets.append(offset)


def test_move_changes_exactly_the_given_records(seed):
    random, table = Random(seed), PageTable()
    tracked = {offset for offset in range(3_000) if random.random() < 0.9}
    for offset in sorted(tracked):
        table.append(offset, offset + 1, ())
    moved = set(random.sample(range(3_000), 2_500))
    assert table.move(moved, BLOCKED) == sorted(moved - tracked)
    for offset in tracked:
        page, index = table.find(offset)
        assert page.states[index] == (BLOCKED if offset in moved else NEW)
    assert table.counts[BLOCKED] == len(moved & tracked)
