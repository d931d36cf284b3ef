"""A log's size is exact and retention keeps its bytes, however far a compaction has got."""

from random import Random

import pytest

from streambus_broker.config.topics import TopicSettings
from streambus_broker.log.cleaner import clean
from streambus_broker.log.compaction import CompactionMark
from streambus_broker.log.keys import compaction_key
from streambus_broker.log.retention import find_expired
from streambus_broker.log.store import removals
from streambus_broker.network.steps import run_to_completion
from streambus_protocol import encode_batch, read_batch_header
from tests.broker.log.test_compaction import Disk, Leader
from tests.support.slices import sliced

KEYS = [b"%03d" % number for number in range(400)]
BATCH_BYTES = len(encode_batch([bytes(100)], KEYS[:1], base_timestamp_ms=5))


class Table(Disk):
    """A log of equal batches, whose first ``count`` keys are compacted already."""

    def __init__(self, count):
        super().__init__(Random(0))
        self.write_and_mark(KEYS[:count])
        self.clean()

    def write_and_mark(self, keys):
        for key in keys:
            batch = encode_batch([bytes(100)], [key], base_timestamp_ms=5)
            self.replica.append(read_batch_header(batch), batch)
        end = self.log.next_offset
        self.log.advance_high_watermark(end)
        producers = self.log.producers.encode_before(end)
        self.replica.add_compaction_mark(CompactionMark(end - 1, end, 0, (), producers))

    def retain(self, count):
        """Apply a size limit of ``count`` batches."""
        log, store = self.log, self.replica.store
        log.apply_settings(
            TopicSettings(cleanup_policy="compact,delete", retention_bytes=count * BATCH_BYTES)
        )
        if expiry := find_expired(log, None):
            store.delete_before(log, *run_to_completion(store.start_after(log, expiry)))

    def keys(self):
        return [key for key, _ in self.rows().values()]


@pytest.mark.parametrize("restarts", [False, True])
def test_limit_spares_the_newest_records_during_a_compaction(restarts):
    table = Table(11)
    table.write_and_mark(KEYS[1:11] * 30)
    run = clean(table.replica.store, table.log)
    while len(table.batches()) > 150:
        next(run)
    if restarts:
        table.tree.close()
        table.open()
        run = clean(table.replica.store, table.log)
    table.retain(20)
    list(run)
    assert table.keys()[-10:] == KEYS[1:11]
    table.write_and_mark(KEYS[11:12])
    table.clean()
    table.retain(4)
    assert table.keys() == KEYS[8:12]


def test_records_deleted_during_a_compaction_do_not_count_afterwards():
    table = Table(200)
    table.write_and_mark(KEYS[200:201])
    run = clean(table.replica.store, table.log)
    for _ in range(5):
        next(run)
    table.replica.store.advance_log_start(table.log, 100)
    list(run)
    assert table.log.size_bytes == 101 * BATCH_BYTES
    table.retain(101)
    assert table.keys() == KEYS[100:201]


def test_compaction_to_the_same_size_outdates_a_search():
    table = Table(10)
    table.write_and_mark(KEYS[:10])
    before = removals(table.log)
    table.clean()
    assert removals(table.log) != before


def assert_exact(disk):
    log, store = disk.log, disk.replica.store
    assert log.size_bytes == sum(map(len, disk.batches()))
    assert not list(store.headers(log, 0, log.local_start_offset)), "batches below the start"


@pytest.mark.parametrize("seed", range(sliced(ci=2, full=6)))
def test_size_is_exact_after_every_step_deletion_and_power_cut(seed):
    random = Random(seed)
    leader = Leader(random)
    leader.upgraded_at = 0
    for _ in range(3):
        for _ in range(120):
            leader.produce()
        for number in list(leader.open_rows):
            leader.end(number)
        leader.order(leader.log.compaction.cleaned_to)
        leader.tree.sync()
        while leader.log.compaction.is_due(leader.log.high_watermark):
            for _ in clean(leader.replica.store, leader.log):
                assert_exact(leader)
                if random.random() < 0.4:
                    offset = leader.log.local_start_offset + random.randint(1, 60)
                    leader.replica.store.advance_log_start(leader.log, offset)
                    assert_exact(leader)
                if random.random() < 0.1:
                    leader.cut()
                    leader.log.advance_high_watermark(leader.log.next_offset)
                    break
            assert_exact(leader)


def test_cleaner_does_not_restore_a_deleted_batch_that_it_had_read():
    table = Table(1)
    for key in KEYS[1:100]:
        batch = encode_batch([bytes(100)] * 2, [key, b"shared"], base_timestamp_ms=5)
        table.replica.append(read_batch_header(batch), batch)
    table.write_and_mark([b"shared"])
    size_bytes = table.log.size_bytes
    run = clean(table.replica.store, table.log)
    while table.log.size_bytes == size_bytes:
        next(run)
    table.replica.store.advance_log_start(table.log, 151)
    list(run)
    assert_exact(table)
    assert table.keys() == [*KEYS[76:100], b"shared"]


def test_limit_applies_during_a_compaction():
    table = Table(200)
    table.write_and_mark(KEYS[:100])
    run = clean(table.replica.store, table.log)
    while len(table.batches()) > 200:
        next(run)
    table.retain(120)
    assert len(table.batches()) == 120


def test_size_survives_a_restart_after_the_last_batch_has_shrunk():
    table = Table(1)
    batch = encode_batch([bytes(100)] * 2, [b"twice"] * 2, base_timestamp_ms=5)
    table.replica.append(read_batch_header(batch), batch)
    table.write_and_mark([])
    end_position, size_bytes = table.log.end_position, table.log.size_bytes
    run = clean(table.replica.store, table.log)
    while table.log.size_bytes == size_bytes:
        next(run)
    table.tree.close()
    table.open()
    assert table.log.end_position == end_position
    assert_exact(table)


def interrupted_by_an_earlier_release():
    """Releases up to 0.10.0 stored nothing about a compaction before its end."""
    table = Table(11)
    table.write_and_mark(KEYS[1:11] * 30 + KEYS[11:20])
    before = table.log.compaction
    run = clean(table.replica.store, table.log)
    while len(table.batches()) > 20:
        next(run)
    table.tree.put(compaction_key(5), before.encode())
    table.tree.close()
    table.open()
    table.log.advance_high_watermark(table.log.next_offset)
    assert table.log.size_bytes == 320 * BATCH_BYTES
    return table


def test_limit_counts_the_batches_after_an_earlier_release_was_interrupted():
    table = interrupted_by_an_earlier_release()
    table.retain(15)
    assert table.keys() == KEYS[5:20]
    assert_exact(table)
    table.clean()
    assert_exact(table)


def test_compaction_corrects_the_size_that_an_earlier_release_stored():
    table = interrupted_by_an_earlier_release()
    table.clean()
    assert_exact(table)
