"""When a disk is marked as slow, and for how long."""

from itertools import cycle, groupby

from streambus_broker.controller.brokers import BrokerRecord
from streambus_broker.controller.slow_disks import CHECK_INTERVAL_S, DiskHistory, is_outlier

BROKER = BrokerRecord(1, 1, b"i", b"disk", "h", 1, None)


def marked_periods_s(sync_ms, count=600):
    broker, history, marks = BROKER, DiskHistory(), []
    for step in range(count):
        is_slow, now_s = is_outlier(broker, sync_ms(broker), [2, 3]), step * CHECK_INTERVAL_S
        if history.should_change(now_s, is_marked=broker.slow_disk, is_slow=is_slow):
            broker = broker._replace(slow_disk=is_slow)
        marks.append(broker.slow_disk)
    return [len(list(run)) * CHECK_INTERVAL_S for is_marked, run in groupby(marks) if is_marked]


def test_a_disk_that_is_slow_only_under_load_returns_ever_later():
    assert marked_periods_s(lambda broker: 2 if broker.slow_disk else 500)[:4] == [15, 30, 60, 120]


def test_a_disk_near_the_limit_is_marked_once():
    samples = cycle([110] * 40 + [90] * 40)
    assert len(marked_periods_s(lambda _: next(samples))) == 1


def test_occasional_stalls_do_not_count_but_frequent_stalls_do():
    occasional, frequent = cycle([900, 2, 2]), cycle([900, 900, 2])
    assert not marked_periods_s(lambda _: next(occasional))
    assert len(marked_periods_s(lambda _: next(frequent))) == 1


def test_the_mark_is_stored_only_when_set():
    marked = BROKER._replace(slow_disk=True)
    assert BrokerRecord.from_row(marked.row()) == marked
    assert len(BROKER.row()) == 17
