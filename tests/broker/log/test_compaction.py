"""Compaction on real trees: replicas that lag, crash and clean at different times end up equal."""

from __future__ import annotations

import contextlib
from random import Random

import pytest

from streambus_broker.config.topics import TopicSettings
from streambus_broker.log.cleaner import clean
from streambus_broker.log.compaction import CompactionMark, TombstoneGuard, encode_mark
from streambus_broker.log.keys import TOTALS_BYTES, partition_prefix
from streambus_broker.log.partition import PartitionLog
from streambus_broker.log.producer_snapshots import forget_snapshots
from streambus_broker.log.retention import Expiry
from streambus_broker.log.store import LogStore
from streambus_broker.log.transactions import TRANSACTIONAL, encode_marker, filter_committed
from streambus_broker.network.steps import run_to_completion
from streambus_broker.partitions.compaction_marks import missing_marks, store_marks
from streambus_broker.partitions.replica_log import ReplicaLog
from streambus_protocol import (
    ProducerStamp,
    ReplicaPosition,
    decode_columns,
    encode_batch,
    iterate_batches,
    kafka,
    read_batch_header,
)
from streambus_storage import LSMTree, Options
from streambus_storage.testing import SimulatedClock, SimulatedFileSystem, SimulatedScheduler
from tests.cluster.batches import append_as_follower, header_of
from tests.support.slices import sliced

Rows = dict[int, tuple[bytes | None, bytes | None]]

PRODUCERS = 3


class Disk:
    """One replica of the log, on a disk that survives its process."""

    keeps_formats = True

    def __init__(self, random: Random) -> None:
        self.random = random
        self.files = SimulatedFileSystem()
        self.open()

    def open(self) -> None:
        scheduler = SimulatedScheduler(1, clock=SimulatedClock())
        options = Options(
            file_system=self.files, scheduler=scheduler, reserve_bytes=0, memtable_bytes=20_000
        )
        self.tree = LSMTree.open("/data", options)
        log = PartitionLog("t", 0, 5, TopicSettings(cleanup_policy="compact"), leads=False)
        cache_bytes = self.random.choice((0, 5_000))
        self.replica = ReplicaLog(log, LogStore(self.tree, "/data", cache_bytes))
        self.replica.recover()

    @property
    def log(self) -> PartitionLog:
        return self.replica.log

    def cut(self) -> None:
        """Cut the power: unsynced data may be lost."""
        self.files = self.files.power_cut(self.random)
        self.open()

    def clean(self, slices_max: int | None = None) -> None:
        """Run the due compaction, or a part of it."""
        run = clean(self.replica.store, self.log, keeps_formats=self.keeps_formats)
        result, slices = None, 0
        with contextlib.suppress(StopIteration):
            while slices != slices_max:
                work = run.send(result)
                result = None if work is None else work()
                slices += work is None

    def copy(self, leader: Leader, bytes_max: int = 1 << 20) -> None:
        """Fetch from the leader once, or start over if it has dropped deletions meanwhile."""
        end = self.log.next_offset
        if not leader.copies.may_resume(id(self), end or None, leader.log.compaction):
            self.replica.truncate_fully(0)
            return  # it names its new end with the next request
        position, found = ReplicaPosition(5, 0, end, 0, end, *self.log.compaction.extent), b""
        if end < leader.log.next_offset:
            stop = leader.log.next_offset
            found = leader.replica.store.read(leader.log, end, bytes_max, stop_offset=stop)
            append_as_follower(self.replica, found)
        store_marks(self.replica, missing_marks(leader.log.compaction, position, found))
        self.log.advance_high_watermark(min(leader.log.high_watermark, self.log.next_offset))

    def batches(self) -> list[bytes]:
        prefix, stop = partition_prefix(5), partition_prefix(6)
        return [bytes(value[TOTALS_BYTES:]) for _, value in self.tree.scan(prefix, stop)]

    def rows(self) -> Rows:
        """Every record that a consumer would get, by offset."""
        found: Rows = {}
        stored = b"".join(self.batches())
        committed = filter_committed(self.log.transactions, stored, self.log.stable_offset)
        for header, view in iterate_batches(committed.batches):
            if not header.flags & 2:
                columns = decode_columns(view)
                keys = columns.keys or [None] * len(columns.values)
                rows = zip(keys, columns.values, strict=True)
                found.update(zip(columns.offsets, rows, strict=True))
        return found


class Leader(Disk):
    """The replica that producers write to; it remembers everything that it ever took."""

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        self.written: Rows = {}
        self.sequences = [0] * PRODUCERS
        self.open_rows: dict[int, Rows] = {}  # rows of open transactions
        self.transactions = 100
        self.marks: list[CompactionMark] = []
        self.copies = TombstoneGuard()
        self.upgraded_at = random.choice((0, 0, 100, 10_000))  # earlier marks are control batches

    def produce(self) -> None:
        random, log = self.random, self.log
        count = random.randint(1, 6)
        keys: list[bytes | None] = [b"k%d" % random.randrange(12) for _ in range(count)]
        values = [random.choice((None, random.randbytes(20))) for _ in range(count)]
        producer = random.randrange(PRODUCERS)
        stamp = ProducerStamp(producer, 0, self.sequences[producer])
        codec = random.choice((0, 3))
        rows = self.written
        if random.random() < 0.4:  # in a transaction: a new one, or one that is open
            self.transactions += 1
            number = random.choice([self.transactions, *self.open_rows])
            rows = self.open_rows.setdefault(number, {})
            stamp = ProducerStamp(number, 0, len(rows))
        else:
            self.sequences[producer] += count
        flags = TRANSACTIONAL * (rows is not self.written)
        batch = encode_batch(
            values, keys, base_timestamp_ms=5, producer=stamp, codec=codec, flags=flags
        )
        if count % 2:
            batch = kafka.wrap_record_batch(kafka.unwrap_record_batch(batch))
        base, _ = self.replica.append(read_batch_header(batch), batch)
        rows.update(enumerate(zip(keys, values, strict=True), base))
        log.advance_high_watermark(log.next_offset)

    def end(self, number: int) -> None:
        """Commit a transaction, or abort it."""
        rows, commit = self.open_rows.pop(number), self.random.random() < 0.6
        self.append(encode_marker(number, 0, 5, commit=commit, reused=False))
        if commit:
            self.written = dict(sorted({**self.written, **rows}.items()))

    def order(self, forget_to: int) -> None:
        """Add a mark that goes up to the end of the log."""
        log = self.log
        forget_to = max(forget_to, self.marks[-1].forget_to if self.marks else 0)
        limit = run_to_completion(self.replica.store.compactable_extent(log))
        dirt = run_to_completion(self.replica.store.dirty_range(log, limit.clean_to, now_ms=1_000))
        mark = CompactionMark(log.next_offset - 1, dirt.stop, min(forget_to, limit.forget_to), ())
        if log.next_offset < self.upgraded_at:
            self.append(encode_mark(mark, log.producers.encode(log.next_offset), 0))
        else:
            producers = log.producers.encode_before(mark.clean_to)
            self.replica.add_compaction_mark(mark._replace(producers=producers))
        self.marks.append(mark)

    def append(self, batch: bytes) -> None:
        self.replica.append(read_batch_header(batch), batch)
        self.log.advance_high_watermark(self.log.next_offset)

    def expected(self) -> Rows:
        """The expected contents of the compacted log, computed from the last mark alone."""
        mark = self.marks[-1]
        last = {key: at for at, (key, _) in self.written.items() if at < mark.clean_to}
        return {
            at: (key, value)
            for at, (key, value) in self.written.items()
            if at >= mark.clean_to
            or (at == last[key] and (value is not None or at >= mark.forget_to))
        }


def knows_producers(disk: Disk, leader: Leader) -> bool:
    """Whether a replica knows each producer's next sequence number, as a leader must."""
    return all(
        disk.replica.producers.check(header_of(1, number, 0, sequence)) is None
        for number, sequence in enumerate(leader.sequences)
        if sequence
    )


@pytest.mark.parametrize("seed", range(sliced(ci=4, full=16)))
def test_replicas_that_clean_at_different_times_end_up_equal(seed: int) -> None:
    random = Random(seed)
    leader = Leader(random)
    followers = [Disk(random), Disk(random)]
    for disk in (leader, *followers):
        disk.keeps_formats = seed % 4 > 0
    for _ in range(150):
        action = random.random()
        disk = random.choice([leader, *followers])
        if action < 0.5:
            leader.produce()
        elif action < 0.6 and leader.open_rows:
            leader.end(random.choice([*leader.open_rows]))
        elif action < 0.65 and leader.written:
            leader.order(random.choice([0, *(each.clean_to for each in leader.marks)]))
        elif action < 0.8:
            random.choice(followers).copy(leader, random.choice((1, 300, 1 << 20)))
        elif action < 0.93:
            disk.clean(random.choice((1, 2, 3, None)))
        elif action < 0.95 and disk is not leader:  # an operator chose a leader that had less
            disk.replica.truncate(random.randint(0, disk.log.next_offset))
        elif disk is leader:
            leader.tree.close()
            leader.open()
            leader.log.advance_high_watermark(leader.log.next_offset)
        else:
            disk.cut()
    for number in list(leader.open_rows):
        leader.end(number)
    leader.order(0)
    late = Disk(random)  # copies an already compacted log
    late.keeps_formats = leader.keeps_formats
    leader.clean()
    for disk in (*followers, late):
        while disk.log.next_offset < leader.log.next_offset:
            disk.copy(leader, 500)
        disk.copy(leader)
        disk.clean()
        assert disk.batches() == leader.batches(), seed
        assert knows_producers(disk, leader), seed
        if random.random() < 0.5:  # a truncation discards the snapshot of the producer state
            batch = encode_batch([b"uncommitted"], [b"k"], base_timestamp_ms=5)
            end, _ = disk.replica.append(read_batch_header(batch), batch)
            disk.replica.checkpoint()
            if disk is not followers[0]:
                forget_snapshots(disk.log)  # the replay begins at the compaction mark
            if disk is late:
                disk.replica.has_producer_state = False  # as after a failed read: all is replayed
            disk.replica.truncate(end)
        disk.tree.close()
        disk.open()
        assert disk.log.next_offset == leader.log.next_offset, seed
        assert knows_producers(disk, leader), seed
        assert not disk.log.transactions.open, seed
        disk.log.advance_high_watermark(leader.log.next_offset)
        assert not disk.log.compaction.is_due(disk.log.high_watermark), seed
        assert disk.log.size_bytes == sum(map(len, disk.batches())), seed
    assert leader.rows() == leader.expected(), seed
    assert max(leader.rows()) == max(leader.written), seed


@pytest.mark.parametrize("has_cleaned", [False, True])
@pytest.mark.parametrize("upgraded_at", [0, 100])
def test_a_rebuilt_leader_resets_a_follower_that_missed_a_removed_tombstone(
    upgraded_at, has_cleaned
):
    random = Random(0)
    leader, rebuilt, absent = Leader(random), Leader(random), Disk(random)
    leader.upgraded_at = upgraded_at
    leader.append(encode_batch([b"old"], [b"deleted"], base_timestamp_ms=5))
    absent.copy(leader)
    leader.append(encode_batch([None], [b"deleted"], base_timestamp_ms=5))
    leader.append(encode_batch([b"new"], [b"kept"], base_timestamp_ms=5))
    leader.order(2)
    leader.clean()
    rebuilt.copy(leader)
    if has_cleaned:
        rebuilt.clean()
    if not upgraded_at:
        assert rebuilt.log.compaction.forgetting_to == 2, "links and backups rely on it"
    for _ in range(2):
        absent.copy(rebuilt)
    absent.clean()
    assert absent.rows() == {2: (b"kept", b"new")}


@pytest.mark.parametrize("seed", range(sliced(ci=1, full=5)))
def test_size_retention_uses_compacted_size(seed: int) -> None:
    random = Random(seed)
    leader = Leader(random)
    for _ in range(40):
        leader.produce()
    leader.order(0)
    leader.clean()
    for _ in range(5):
        leader.produce()
    log, store = leader.log, leader.replica.store
    while (size_bytes := log.size_bytes) > 0:
        excess_bytes = random.randint(size_bytes // 5, size_bytes)
        before = leader.batches()
        start = run_to_completion(store.start_after(log, Expiry(None, excess_bytes)))
        freed_bytes = store.delete_before(log, *start)
        after = leader.batches()
        assert after == before[len(before) - len(after) :], seed
        assert freed_bytes == size_bytes - log.size_bytes <= excess_bytes, seed
        assert log.size_bytes == sum(map(len, after)), seed
        assert not after or freed_bytes + len(after[0]) > excess_bytes, "as much as was allowed"
        leader.tree.close()
        leader.open()
        log, store = leader.log, leader.replica.store
        log.advance_high_watermark(log.next_offset)
        assert log.size_bytes == sum(map(len, after)), seed
