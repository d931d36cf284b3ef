"""Finds the restore points in the backup of a simulated cluster."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_broker.backup.plan import RestorePlanner
from streambus_broker.backup.reader import read_manifests
from streambus_broker.backup.repository import Repository

if TYPE_CHECKING:
    from streambus_broker.backup.plan import RestorePlan
    from streambus_broker.testing import SimulatedBucket, SimulatedCluster

URL = "s3://bucket/prod"


def clock_ms(cluster: SimulatedCluster) -> int:
    return cluster.machines[1].process.wall_clock_ms()


async def planned(place: Repository, at_ms: int, topics: list[str] | None = None) -> RestorePlan:
    planner = RestorePlanner(at_ms)
    async for manifest, counts in read_manifests(place):
        if not planner.take(manifest, counts=counts):
            break
    return planner.plan(topics)


def whole_moments(bucket: SimulatedBucket) -> list[int]:
    async def gather() -> list[int]:
        place = Repository(URL, bucket, None)
        return [
            each.time_ms async for manifest, _ in read_manifests(place) for each in manifest.moments
        ]

    return asyncio.run(gather())
