"""Ledger, cleanup and planner against a log model: each retained restore point is restorable.

A record is represented by its leader epoch. Logs grow, expire, go offline, are truncated and are
deleted at random, even during uploads. Tiered logs supply their remote records slowly.
"""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import dataclass, field
from random import Random

import pytest

from streambus_broker.backup.coordinator import read_ledger
from streambus_broker.backup.format import DATA, STANDING_EVERY
from streambus_broker.backup.ledger import BackupState, Leader
from streambus_broker.backup.plan import NEWEST_MS, RestorePlan, RestorePlanner
from streambus_broker.backup.reader import read_manifests
from streambus_broker.backup.repository import Repository
from streambus_broker.backup.retention import GRACE_MS, delete_expired, merge_into_volumes
from streambus_broker.controller.records import PartitionRecord, TopicRecord
from streambus_broker.controller.state import ClusterState
from streambus_broker.testing import SimulatedBucket
from streambus_protocol import EpochStart, PartitionEnds, SavedObject, SavedPiece
from tests.support.slices import sliced

Records = dict[int, int]
"""Offset → the leader epoch that wrote it."""


@dataclass
class Log:
    records: list[int] = field(default_factory=list)
    start: int = 0
    deleted_to: int = 0  # the highest start that a leader had
    epoch: int = 0
    online: bool = True
    local_start: int = 0  # 0 unless the log is tiered

    def change(self, random: Random) -> None:
        rng = random.randrange(60)
        if rng < 4:
            self.epoch, self.online = self.epoch + 1, rng > 0
            self.start = max(0, self.start - random.randrange(3))
        if rng == 1:
            del self.records[random.randint(self.deleted_to, len(self.records)) :]
        if self.online:
            self.records += [self.epoch] * random.randrange(4)
        if self.online and rng == 4:
            self.start = self.deleted_to = random.randint(self.deleted_to, len(self.records))
        if self.local_start:
            end = len(self.records)
            self.local_start = max(self.start, end if rng > 53 else min(self.local_start, end))

    def ends(self, partition_id: int) -> PartitionEnds:
        records, end = self.records, len(self.records)
        epochs = tuple(EpochStart(each, records.index(each)) for each in dict.fromkeys(records))
        return PartitionEnds(
            partition_id,
            self.epoch,
            self.start,
            end,
            end,
            epochs,
            local_start_offset=self.local_start,
        )


class Model:
    def __init__(self, seed: int, *, is_tiered: bool, backlog: int) -> None:
        self.is_tiered, self.backlog = is_tiered, backlog
        self.local_starts: dict[int, list[int]] = {}
        self.has_local_tail = False
        self.random = Random(seed)
        self.bucket = SimulatedBucket(self.random)
        self.bucket.answers_s = 0
        self.place, self.ledger = Repository("s3://b", self.bucket, None), BackupState()
        self.logs: dict[int, Log] = {}
        self.numbers = itertools.count(1)
        self.contents: dict[str, Records] = {}
        self.past: dict[int, dict[int, Records]] = {}

    def change(self) -> None:
        if self.random.random() < 0.1:
            count = self.random.randrange(30 + self.backlog)
            self.logs[next(self.numbers)] = Log([0] * count, local_start=count * self.is_tiered)
        if len(self.logs) > 4:
            del self.logs[self.random.choice(list(self.logs))]
        for log in self.logs.values():
            log.change(self.random)

    def note(self) -> int:
        time_ms, logs = next(self.numbers), self.logs.items()
        self.ledger.update_end_offsets([log.ends(key) for key, log in logs if log.online])
        for key, log in logs:
            self.local_starts.setdefault(key, []).append(log.local_start)
        if self.is_tiered and self.random.random() < 0.5:
            self.ledger.start_tails()
        if self.backlog and self.random.random() < 0.3:
            self.ledger.review_backlog(compacted=range(0, time_ms, 7))
        topics = {
            str(key): TopicRecord(str(key), bytes(16), (PartitionRecord(key, (1,), 1, 0, (1,)),))
            for key in self.logs
        }
        leaders = {key: Leader(1 if log.online else -1, log.epoch) for key, log in logs}
        assert self.ledger.add_restore_point(time_ms, ClusterState(topics=topics).encode(), leaders)
        self.past[time_ms] = {
            key: dict(enumerate(log.records[log.deleted_to :], log.deleted_to))
            for key, log in logs
            if log.online
        }
        return time_ms

    def upload(self, records_max: int) -> tuple[SavedObject, ...]:
        objects = []
        for key, (start, end) in self.ledger.wanted_ranges().items():
            log = self.logs[abs(key)]
            self.has_local_tail |= key < 0 and start > log.local_start
            if start < log.local_start and self.random.random() * 12 > records_max:
                continue
            name, stop = f"{DATA}/{next(self.numbers)}", min(end, start + records_max)
            records = log.records[start:stop]
            self.bucket.objects[name], self.contents[name] = b"", dict(enumerate(records, start))
            piece = SavedPiece(key, start, stop, 0, 0, records[-1])
            objects.append(SavedObject(name, 0, b"", (piece,)))
        return tuple(objects)

    async def commit(self, objects: tuple[SavedObject, ...]) -> None:
        if manifest := self.ledger.build_manifest(objects):
            self.ledger.on_manifest_stored(manifest, await self.place.create_manifest(manifest))

    def check(self, plan: RestorePlan) -> None:
        restored: dict[int, Records] = {key: {} for key in plan.parts}
        for each in plan.objects:
            assert each.name in self.bucket.objects
            for offset, epoch in self.contents[each.name].items():
                _, start, end, *_ = plan.parts[each.pieces[0].partition_id].end
                if start <= offset < end:
                    restored[each.pieces[0].partition_id].setdefault(offset, epoch)
        for key, records in self.past[plan.time_ms].items():
            gaps = plan.parts[key].gaps
            assert not gaps or plan.exact_ms < plan.time_ms
            if not (self.backlog and key % 7):
                assert all(stop <= max(self.local_starts[key]) for _, stop in gaps)
            assert restored[key].items() >= {
                each for each in records.items() if not any(a <= each[0] < b for a, b in gaps)
            }

    async def run(self) -> None:
        while self.ledger.number < 3 * STANDING_EVERY:
            objects = self.upload(6)
            self.change()
            self.note()
            await self.commit(objects)
            if self.random.random() < 0.01:  # another controller takes over
                self.ledger = await read_ledger(self.place)
        self.logs[next(self.numbers)] = Log([0])
        now_ms = self.note()
        await self.commit(self.upload(10**6))
        assert self.ledger.last_ms == now_ms, "the backup stands still"
        assert self.has_local_tail or not self.backlog
        await merge_into_volumes(self.place)
        await delete_expired(self.place, now_ms + GRACE_MS)
        planner = RestorePlanner(NEWEST_MS)
        async for manifest, counts in read_manifests(self.place):
            planner.take(manifest, counts=counts)
            if counts and manifest.moments:
                self.check(planner.plan())


@pytest.mark.parametrize("is_tiered", [False, True])
@pytest.mark.parametrize(
    ("seed", "backlog"),
    sliced(ci=[(0, 0), (0, 200)], full=[*((n, 0) for n in range(5)), (0, 200), (1, 200)]),
)
def test_each_retained_restore_point_restores_its_records(seed, backlog, is_tiered):
    asyncio.run(Model(seed, is_tiered=is_tiered, backlog=backlog).run())
