"""Logs with offset gaps, compared with a linear scan over a list of batches."""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

import pytest

from streambus_broker.config.topics import TopicSettings
from streambus_broker.log.partition import PartitionLog
from streambus_broker.log.retention import Expiry
from streambus_broker.log.store import LogStore
from streambus_broker.network.steps import run_to_completion
from streambus_broker.partitions.replica_log import ReplicaLog
from streambus_protocol import ProducerStamp, encode_batch, iterate_batches, stamp_batch
from streambus_protocol.errors import CorruptBatchError
from streambus_storage import LSMTree, Options
from streambus_storage.testing import SimulatedClock, SimulatedFileSystem, SimulatedScheduler
from tests.cluster.batches import append_as_follower, batch_of, header_of
from tests.support.slices import sliced

STEPS = 200


class Stored(NamedTuple):
    """A batch as the model remembers it."""

    base: int
    stamps: list[int]
    size_bytes: int
    producer: int
    sequence: int
    running_ms: int  # the largest timestamp up to here, be it of a batch that is gone by now

    @property
    def end(self) -> int:
        return self.base + len(self.stamps)


@dataclass
class Model:
    """The expected contents of a log."""

    batches: list[Stored] = field(default_factory=list)
    start: int = 0
    end: int = 0
    watermark: int = 0
    running_ms: int = -1

    def readable(self) -> list[Stored]:
        return [each for each in self.batches if each.base < self.watermark]

    def first(self, timestamp_ms: int) -> tuple[int, int] | None:
        """The first readable record at or after a time."""
        for batch in self.readable():
            for offset, stamp in enumerate(batch.stamps, batch.base):
                if stamp >= timestamp_ms:
                    return offset, stamp
        return None

    def expire_time(self, bound_ms: int) -> None:
        """Drop the readable batches in front of the first that is young enough."""
        for batch in self.readable():
            if batch.running_ms >= bound_ms:
                self._begin(batch.base)
                return
        self._begin(self.watermark)

    def expire_size(self, kept_bytes: int) -> None:
        """Drop readable batches as long as those behind them are as much as is to be kept."""
        for batch in self.readable():
            if sum(each.size_bytes for each in self.batches if each.end > batch.end) < kept_bytes:
                self._begin(batch.base)
                return
        self._begin(self.watermark)

    def _begin(self, offset: int) -> None:
        """Drop the batches before an offset; the log then starts where the last of them ended."""
        self.start = max([self.start, *(each.end for each in self.batches if each.base < offset)])
        self.batches = [each for each in self.batches if each.base >= self.start]

    def truncate(self, offset: int) -> None:
        if offset >= self.end:
            return
        self.batches = [each for each in self.batches if each.end <= offset]
        self.end = self.batches[-1].end if self.batches else min(offset, self.start)
        self.running_ms = self.batches[-1].running_ms if self.batches else -1
        self.start = min(self.start, self.end)
        self.watermark = min(self.watermark, self.end)


class Run:
    """One random history of a log on a simulated disk, and of its model."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.sequences = dict.fromkeys(range(4), 0)
        self.model = Model()
        self.now_ms = 1_000_000
        self.disk = SimulatedFileSystem()
        self._open()

    def _open(self) -> None:
        scheduler = SimulatedScheduler(1, clock=SimulatedClock())
        options = Options(file_system=self.disk, scheduler=scheduler, reserve_bytes=0)
        self.tree = LSMTree.open("/data", options)
        log = PartitionLog("t", 0, 5, TopicSettings(), leads=False)
        store = LogStore(self.tree, "/data", self.random.choice((0, 3_000, 1 << 20)))
        self.replica = ReplicaLog(log, store)
        self.replica.recover()

    def reopen(self) -> None:
        self.tree.close()
        self._open()
        log = self.replica.log
        assert log.high_watermark <= max(self.model.watermark, self.model.start)
        log.advance_high_watermark(self.model.watermark)

    def append(self) -> None:
        """Append a batch, often behind a gap, some of which are as large as those of imports."""
        model, random = self.model, self.random
        gap = random.choice((0, 0, 1, 3, 50, 10**6, 10**12))
        producer = random.randrange(4)
        count = random.randint(1, 4)
        self.now_ms += random.choice((0, 1, 1000))
        stamps = [self.now_ms + random.randint(0, 50) for _ in range(count)]
        batch = encode_batch(
            [random.randbytes(random.randint(0, 200)) for _ in stamps],
            base_timestamp_ms=stamps[0],
            timestamp_deltas=[each - stamps[0] for each in stamps],
            producer=ProducerStamp(producer, 0, self.sequences[producer]),
        )
        base = model.end + gap
        epoch = max(0, self.replica.epochs.latest) + random.choice((0, 0, 0, 1))
        append_as_follower(self.replica, stamp_batch(batch, base, epoch))
        model.running_ms = max(model.running_ms, *stamps)
        model.batches.append(
            Stored(base, stamps, len(batch), producer, self.sequences[producer], model.running_ms)
        )
        self.sequences[producer] += count
        model.end = base + count

    def commit(self) -> None:
        """Commit up to the end of a batch, or into the gap after it.

        A restarted broker has an older high watermark, and compaction may have removed the records
        below it.
        """
        beyond = [each for each in self.model.batches if each.end > self.model.watermark]
        bounds = [each.end for each in beyond] + [each.base for each in beyond]
        bounds = [each for each in bounds if each > self.model.watermark]
        if bounds:
            self.model.watermark = self.random.choice(bounds)
            self.replica.log.advance_high_watermark(self.model.watermark)

    def truncate(self) -> None:
        model = self.model
        offset = self.random.randint(max(0, model.start - 2), model.end + 1)
        if model.batches and self.random.random() < 0.7:
            offset = self.random.choice(model.batches[-5:]).base + self.random.randint(0, 2)
        self.replica.truncate(offset)
        model.truncate(offset)
        self.sequences = dict.fromkeys(self.sequences, 0)
        for batch in model.batches:
            self.sequences[batch.producer] = batch.sequence + len(batch.stamps)

    def expire(self) -> None:
        model, log = self.model, self.replica.log
        if not model.readable():
            return
        if self.random.random() < 0.5:
            bound_ms = self.random.choice(model.batches).stamps[0] + self.random.randint(-1, 60)
            expire(self.replica.store, log, Expiry(bound_ms, None))
            model.expire_time(bound_ms)
        else:
            kept_bytes = self.random.randint(0, sum(each.size_bytes for each in model.batches))
            expire(self.replica.store, log, Expiry(None, log.size_bytes - kept_bytes))
            model.expire_size(kept_bytes)

    def compare(self) -> None:
        """Ask for everything that users and followers ask for."""
        model, log, store, random = self.model, self.replica.log, self.replica.store, self.random
        assert (log.local_start_offset, log.next_offset) == (model.start, model.end)
        assert log.high_watermark == max(model.watermark, model.start)
        assert log.size_bytes == sum(each.size_bytes for each in model.batches)
        for _ in range(3):
            if model.start < model.watermark:
                offset = random.randint(model.start, model.watermark - 1)
                if random.random() < 0.7:
                    offset = random.choice(model.batches).base - random.randint(0, 2)
                    offset = min(max(model.start, offset), model.watermark - 1)
                found = [
                    header.base_offset
                    for header, _ in iterate_batches(store.read(log, offset, 1 << 30))
                ]
                assert found == [each.base for each in model.readable() if each.end > offset]
        for timestamp_ms in (0, self.now_ms + 100, self.now_ms - random.randint(0, 5_000)):
            record = run_to_completion(store.find_timestamp(log, timestamp_ms))
            assert (record and record[:2]) == model.first(timestamp_ms)
        for batch in model.batches:  # a producer continues where its last batch ended
            following = header_of(1, batch.producer, 0, self.sequences[batch.producer])
            assert self.replica.producers.check(following) is None


@pytest.mark.parametrize("seed", range(sliced(ci=2, full=8)))
def test_log_with_gaps_matches_a_list_model(seed: int) -> None:
    run = Run(seed)
    steps = (run.append,) * 12 + (run.commit,) * 6 + (run.truncate, run.expire, run.reopen)
    for number in range(STEPS):
        step = run.random.choice(steps)
        step()
        try:
            run.compare()
        except AssertionError as error:
            raise AssertionError(f"seed {seed}, step {number}, {step.__name__}") from error
    run.tree.close()


def expire(store, log, expiry):
    store.delete_before(log, *run_to_completion(store.start_after(log, expiry)))


def test_a_batch_never_begins_before_the_logs_end() -> None:
    run = Run(0)
    append_as_follower(run.replica, batch_of(b"a", b"b", base_offset=7))
    with pytest.raises(CorruptBatchError, match="begins at 8, the log ends at 9"):
        append_as_follower(run.replica, batch_of(b"c", base_offset=8))
    assert run.replica.log.next_offset == 9


def test_replica_with_longer_epoch_than_leader_truncates_across_gap() -> None:
    """A gap separates the epochs: the other replica's records there were never committed."""
    leader = Run(0).replica
    append_as_follower(leader, batch_of(b"a", base_offset=0, leader_epoch=1))
    append_as_follower(leader, batch_of(b"b", base_offset=100, leader_epoch=2))
    diverging = leader.epochs.divergence(5, 1, leader.log.next_offset)
    assert diverging is not None
    assert diverging.end_offset == 1
    assert leader.epochs.divergence(1, 1, leader.log.next_offset) is None


@pytest.mark.parametrize(
    ("expiry", "start"),
    [(Expiry(10, None), 0), (Expiry(None, 1), 0), (Expiry(11, None), 51), (Expiry(None, 150), 51)],
    ids=["young", "small", "old", "large"],
)
def test_retention_moves_the_start_only_to_the_end_of_a_deleted_batch(expiry, start):
    run = Run(0)
    for offset, time_ms in ((50, 10), (90, 20)):
        batch = encode_batch([bytes(40)], base_timestamp_ms=time_ms)
        append_as_follower(run.replica, stamp_batch(batch, offset, 0))
    run.model.watermark = 91
    run.replica.log.advance_high_watermark(91)
    expire(run.replica.store, run.replica.log, expiry)
    assert run.replica.log.earliest_offset == start
    run.reopen()
    assert run.replica.log.earliest_offset == start
