"""The transactions of one replica's log against a plain model, which looks through all batches.

The log is truncated and opened again. Transactions have ids of their own, or ids that are used
again, as those of Kafka's clients.
"""

from __future__ import annotations

from random import Random
from typing import NamedTuple

import pytest

from streambus_broker.config.topics import TopicSettings
from streambus_broker.log.keys import supplement_key
from streambus_broker.log.partition import PartitionLog
from streambus_broker.log.store import LogStore
from streambus_broker.log.transactions import TRANSACTIONAL, encode_marker, filter_committed
from streambus_broker.partitions.replica_log import ReplicaLog
from streambus_protocol import ProducerStamp, encode_batch, iterate_batches, read_batch_header
from streambus_storage import LSMTree, Options
from streambus_storage.testing import SimulatedClock, SimulatedFileSystem, SimulatedScheduler
from tests.cluster.mutant_injection import injected
from tests.support.seeded_bugs import Mutant
from tests.support.slices import sliced

STEPS = 120
SEEDS_MAX = 40
_REUSED = (1 << 40, 2 << 40)


class Written(NamedTuple):
    """A batch of one record: of a transaction, or plain (-1); or a marker with its outcome."""

    transaction: int
    outcome: bool | None = None


class Run:
    """One random history; the place of a batch in ``batches`` is its offset."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.batches: list[Written] = []
        self.start = self.watermark = 0
        self.last_id = 0
        self.disk = SimulatedFileSystem()
        self._open()

    def _open(self) -> None:
        scheduler = SimulatedScheduler(1, clock=SimulatedClock())
        options = Options(file_system=self.disk, scheduler=scheduler, reserve_bytes=0)
        self.tree = LSMTree.open("/data", options)
        log = PartitionLog("t", 0, 5, TopicSettings())
        self.replica = ReplicaLog(log, LogStore(self.tree, "/data", 1 << 20))
        self.replica.recover()

    def reopen(self) -> None:
        self.tree.close()
        self._open()
        self.replica.log.advance_high_watermark(self.watermark)

    def open_ids(self) -> list[int]:
        found: dict[int, None] = {}
        for each in self.batches:
            if each.outcome is not None:
                found.pop(each.transaction, None)
            elif each.transaction >= 0:
                found[each.transaction] = None
        return [*found]

    def write(self) -> None:
        """A plain record, or one of a transaction that is open or begins."""
        self.last_id += 1
        choices = [-1, self.last_id << 20, *_REUSED, *self.open_ids()]
        number = self.random.choice(choices)
        self.batches.append(Written(number))
        stamp = ProducerStamp(number, 0, 0) if number >= 0 else ProducerStamp(-1, -1, -1)
        flags = TRANSACTIONAL * (number >= 0)
        self._append(encode_batch([b"x"], base_timestamp_ms=0, flags=flags, producer=stamp))

    def end(self) -> None:
        """The marker of a transaction that is open, or of one that the log has lost."""
        number, commit = self.random.choice([*self.open_ids(), _REUSED[0]]), self._tosses()
        self.batches.append(Written(number, commit))
        self._append(encode_marker(number, 0, 0, commit=commit, reused=number in _REUSED))

    def _tosses(self) -> bool:
        return self.random.random() < 0.5

    def _append(self, batch: bytes) -> None:
        self.replica.append(read_batch_header(batch), batch)

    def commit(self) -> None:
        self.watermark = self.random.randint(self.watermark, len(self.batches))
        self.replica.log.advance_high_watermark(self.watermark)

    def truncate(self) -> None:
        """Another replica leads, and has not everything that was not committed."""
        end = self.random.randint(self.watermark, len(self.batches))
        self.replica.truncate(end)
        del self.batches[end:]

    def checkpoint(self) -> None:
        self.replica.checkpoint_if_dirty()

    def roll_back(self) -> None:
        """Restart as release 0.9.0 does, which reads only the checkpoint's base."""
        self.tree.delete(supplement_key(self.replica.log.partition_id))
        self.reopen()

    # --- invariants ----------------------------------------------------------------------------

    def expected(self) -> tuple[int, list[int]]:
        """The stable offset, and the offsets that a reader of committed records gets."""
        first: dict[int, int] = {}
        unsettled, left_out = [], set()
        for offset, (number, outcome) in enumerate(self.batches):
            if outcome is None:
                if number >= 0:
                    first.setdefault(number, offset)
                continue
            began = first.pop(number, None)
            if began is None:
                continue
            if offset >= self.watermark:
                unsettled.append(began)
            if not outcome:
                left_out |= {
                    at for at in range(began, offset) if self.batches[at] == Written(number)
                }
        stable = min([self.watermark, *first.values(), *unsettled])
        return stable, [
            at for at in range(stable)
            if self.batches[at].outcome is None and at not in left_out
        ]  # fmt: skip

    def found(self) -> tuple[int, list[int]]:
        """The corresponding values, read from the log."""
        log = self.replica.log
        stable = log.stable_offset
        if not stable:
            return 0, []
        data = self.replica.store.read(log, 0, 1 << 30, stop_offset=stable)
        batches = filter_committed(log.transactions, data, stable).batches
        headers = [header for header, _ in iterate_batches(batches)]
        return stable, [each.base_offset for each in headers if not each.flags & 2]


def run(seed: int) -> int:
    """Let anything happen, and compare after each step; how many records were left out."""
    history = Run(seed)
    steps = [history.write] * 8 + [history.end] * 5 + [history.commit] * 4
    steps += [history.truncate, history.truncate, history.reopen, history.roll_back]
    steps += [history.checkpoint] * 3
    for number in range(STEPS):
        step = history.random.choice(steps)
        step()
        expected = history.expected()
        assert history.found() == expected, f"seed {seed}, step {number}, {step.__name__}"
    history.tree.close()
    return history.watermark - len(expected[1])


@pytest.mark.parametrize("first", sliced(ci=[0], full=range(0, 20, 10)))
def test_transaction_state_matches_a_full_log_scan(first: int) -> None:
    assert sum(run(seed) for seed in range(first, first + 10)) > 100


MUTANTS = [
    Mutant(
        "marker-counts-at-once",
        "log.transactions",
        "PartitionTransactions.record_marker",
        "self.unreplicated.append(ended)",
        "pass",
        "a marker above the high watermark ends its transaction",
    ),
    Mutant(
        "aborted-outlive-cut",
        "log.transactions",
        "PartitionTransactions.load",
        "AbortedIndex(aborted)",
        "self.aborted or AbortedIndex(aborted)",
        "after a truncation a good transaction is hidden",
    ),
]


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_seeded_bug_is_found(mutant: Mutant) -> None:
    with injected(mutant), pytest.raises(AssertionError, match="seed"):
        for seed in range(SEEDS_MAX):
            run(seed)
