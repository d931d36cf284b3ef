"""The merge of a topic's partitions."""

import json
from random import Random

import pytest

from streambus_client import RecordColumns
from streambus_connect._runtime.order import Merger, envelope_stamps


def change(op="u", previous=None, lsn=None, committed=None, read=None):
    sequence = previous and json.dumps([str(previous), str(lsn)])
    return {
        "op": op,
        "source": {"sequence": sequence, "lsn": lsn, "ts_us": committed},
        "ts_us": read,
    }


def batch(partition, records):
    """Each record is a number, which is also its offset, a timestamp and a value."""
    offsets, times_ms, values = zip(*records, strict=True)
    values = [json.dumps(each).encode() if isinstance(each, dict) else each for each in values]
    return RecordColumns("t", partition, offsets, times_ms, [b"k"] * len(values), values, None)


@pytest.fixture
def merger():
    return Merger(lambda batch: envelope_stamps(batch, batch.values))


def release(merger, behind=()):
    return [offset for each in merger.release(behind) for offset in each.offsets]


EARLIER_AND_LATER = {
    "commit order": ([change("u", 10, 30)], change("u", 40, 20)),
    "only an LSN": ([change(lsn=1)], change(lsn=2)),
    "key change": ([change("d", 1, 2), None], change("c", 1, 2)),
    "transaction open during a snapshot": ([change("r", 9, 9)], change("u", 9, 5)),
    "snapshot of 0.8": ([change("r", 9, 9, 1, 1)], change("u", 3, 12, 2, 2)),
    "restored database": ([change("u", 80, 90, 1, 1)], change("u", 1, 2, 2, 2)),
    "database's clock set back": ([change("u", 1, 2, 9, 1)], change("u", 3, 4, 1, 2)),
    "connector's clock set back": ([change("u", 1, 2, 1, 9)], change("u", 3, 4, 2, 1)),
    "no positions": ([change(read=1)], change(read=2)),
    "inline schema": ([{"schema": {}, "payload": change(lsn=1)}], change(lsn=2)),
}


@pytest.mark.parametrize("case", EARLIER_AND_LATER)
@pytest.mark.parametrize("step", [1, -1])
def test_envelopes_decide_over_arrival_and_timestamps(merger, case, step):
    earlier, later = EARLIER_AND_LATER[case]
    first = batch(0, [(at, 2, each) for at, each in enumerate(earlier)])
    for each in [first, batch(1, [(len(earlier), 1, later)])][::step]:
        merger.add(each, 1)
    assert release(merger) == list(range(len(earlier) + 1))


@pytest.mark.parametrize("value", [None, b"{", b"[]", b'{"op": "\xff"}', {"source": 1}])
def test_other_values_follow_their_timestamps(merger, value):
    merger.add(batch(0, [(1, 20, value)]), 1)
    merger.add(batch(1, [(0, 10, change(lsn=1)), (2, 30, change(lsn=2))]), 1)
    assert release(merger) == [0, 1, 2]


@pytest.mark.parametrize("seed", range(20))
def test_any_arrival_gives_the_source_order(merger, seed):
    random, unread, released = Random(seed), {}, []
    for number in range(200):
        partition = random.randrange(2 + number // 50)
        unread.setdefault(partition, []).append((number, 0, change(lsn=number + 1)))
    while behind := [partition for partition, records in unread.items() if records]:
        released += release(merger, behind)
        assert min(merger.first_offsets().values(), default=200) >= len(released)
        partition, count = random.choice(behind), random.randint(1, 9)
        merger.add(batch(partition, unread[partition][:count]), count)
        del unread[partition][:count]
    assert released
    assert released + release(merger) == list(range(200))
    assert merger.sizes_bytes() == {}
