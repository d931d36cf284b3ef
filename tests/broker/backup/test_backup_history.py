"""The history of a backup: manifests, volumes, the horizon, and what may be deleted."""

from __future__ import annotations

import asyncio
import tracemalloc
from random import Random

import pytest

from streambus_broker.backup.coordinator import read_ledger
from streambus_broker.backup.format import (
    DATA,
    STANDING_EVERY,
    VOLUMES,
    Manifest,
    PartitionOffsets,
    RestorePoint,
)
from streambus_broker.backup.ledger import Leader
from streambus_broker.backup.plan import NEWEST_MS, NoRestorePointError, RestorePlanner
from streambus_broker.backup.reader import read_manifests, read_planner, verify
from streambus_broker.backup.repository import Repository
from streambus_broker.backup.retention import GRACE_MS, delete_expired, merge_into_volumes
from streambus_broker.controller.records import PartitionRecord, TopicRecord
from streambus_broker.controller.state import ClusterState
from streambus_broker.testing import SimulatedBucket
from streambus_protocol import EpochStart, PartitionEnds, SavedObject, SavedPiece, encode_batch

STEP_MS = 600_000
KEPT = 300
"""Offsets that retention keeps in the log."""


async def write_history(place: Repository, count: int) -> None:
    """Save one batch of one record after the other, one each ten minutes."""
    record = PartitionRecord(1, (1,), 1, 0, (1,))
    state = ClusterState(topics={"t": TopicRecord("t", b"i" * 16, (record,))}).encode()
    ledger = await read_ledger(place)
    for offset in range(ledger.number, count):
        start = max(0, offset - KEPT)
        ledger.update_end_offsets(
            [PartitionEnds(1, 0, start, offset + 1, offset + 1, (EpochStart(0, 0),))]
        )
        assert ledger.add_restore_point((offset + 1) * STEP_MS, state, {1: Leader(1, 0)})
        batch = encode_batch([b"%d" % offset], base_timestamp_ms=0, base_offset=offset)
        digest = await place.create(f"{DATA}/{offset:06}", batch)
        piece = SavedPiece(1, offset, offset + 1, 0, len(batch), 0)
        saved = SavedObject(f"{DATA}/{offset:06}", len(batch), digest, (piece,))
        manifest = ledger.build_manifest((saved,))
        assert manifest is not None
        ledger.on_manifest_stored(manifest, await place.create_manifest(manifest))


def test_data_needed_by_a_restore_point_is_never_deleted() -> None:
    bucket = SimulatedBucket(Random(1))
    bucket.answers_s = 0
    place = Repository("s3://b", bucket, None)
    count, keep_ms = 10 * STANDING_EVERY, 2 * STANDING_EVERY * STEP_MS

    async def live() -> int:
        for stop in range(STANDING_EVERY // 2, count + 1, STANDING_EVERY // 2):
            await write_history(place, stop)
            await place.create_head((await place.read_manifest(stop - 1))[0])
            await merge_into_volumes(place)
            tidied = await delete_expired(place, stop * STEP_MS - keep_ms)
        return tidied.first_ms

    async def planned(at_ms: int) -> int:
        planner = RestorePlanner(at_ms)
        async for manifest, counts in read_manifests(place):
            if not planner.take(manifest, counts=counts):
                break
        plan = planner.plan()
        assert all(each.name in bucket.objects for each in plan.objects)
        return plan.parts[1].end.end_offset

    first_ms = asyncio.run(live())
    assert len(asyncio.run(place.heads(0, count))) == 8  # two for each of the last four volumes
    left = [name for name in bucket.objects if name.startswith(DATA)]
    needed = (keep_ms + GRACE_MS) // STEP_MS + KEPT
    assert needed <= len(left) < needed + 3 * STANDING_EVERY
    for at in range(count - keep_ms // STEP_MS, count, 37):
        assert asyncio.run(planned(at * STEP_MS)) == at
    assert asyncio.run(planned(first_ms)) == first_ms // STEP_MS
    with pytest.raises(NoRestorePointError, match="before the first"):
        asyncio.run(planned(first_ms - 1))
    assert asyncio.run(verify(place, 1.0, Random(2), lambda _: None)).problems == []


def test_a_missing_volume_before_the_horizon_is_found() -> None:
    """A bucket's own expiry rule deletes the oldest objects, although the logs still have them."""
    bucket = SimulatedBucket(Random(1))
    bucket.answers_s = 0
    place = Repository("s3://b", bucket, None)

    async def problems() -> list[str]:
        await write_history(place, 2 * STANDING_EVERY)
        await merge_into_volumes(place)
        await delete_expired(place, 2 * STANDING_EVERY * STEP_MS + GRACE_MS)
        del bucket.objects[min(name for name in bucket.objects if name.startswith(VOLUMES))]
        return (await verify(place, 1.0, Random(2), lambda _: None)).problems

    [problem] = asyncio.run(problems())
    assert "the offsets 0 to 127 of t[0] are missing from the backup" in problem


def test_restore_test_plans_with_only_the_newest_volumes() -> None:
    bucket = SimulatedBucket(Random(1))
    bucket.answers_s = 0
    place, count = Repository("s3://b", bucket, None), 2 * STANDING_EVERY + 5

    async def offsets(volumes_max: int) -> tuple[int, int, int]:
        await write_history(place, count)
        await merge_into_volumes(place)
        plan = (await read_planner(place, NEWEST_MS, volumes_max)).plan(recent=True)
        return plan.parts[1].end.start_offset, plan.parts[1].end.end_offset, len(plan.objects)

    assert asyncio.run(offsets(2)) == (0, count, count)
    assert asyncio.run(offsets(1)) == (STANDING_EVERY, count, count - STANDING_EVERY)


def test_a_plan_takes_little_memory_for_each_piece() -> None:
    """A hundred busy partitions leave three million pieces a day."""
    keys, count, step = range(1, 101), 100, 100_000
    records = tuple(PartitionRecord(key, (1,), 1, 0, (1,)) for key in keys)
    state = ClusterState(topics={"t": TopicRecord("t", bytes(16), records)}).encode()
    tracemalloc.start()
    try:
        planner = RestorePlanner(NEWEST_MS)
        for number in range(count):
            pieces = tuple(
                SavedPiece(key, number * step, (number + 1) * step, key * step, step, 0)
                for key in keys
            )
            moment = RestorePoint(
                number, dict.fromkeys(keys, PartitionOffsets(0, 0, (number + 1) * step)), state
            )
            saved = SavedObject(f"{DATA}/{number}", step * len(keys), bytes(16), pieces)
            planner.take(Manifest(number, b"", (), (saved,), (moment,), None))
        plan = planner.plan()
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert plan.size_bytes == count * len(keys) * step
    assert held_bytes / (count * len(keys)) < 100
