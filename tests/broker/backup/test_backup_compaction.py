"""Compaction keeps the records that restore points need until they are backed up."""

from __future__ import annotations

import asyncio
import random
import time
from typing import TYPE_CHECKING

from streambus_broker.backup.plan import RestorePlanner
from streambus_broker.backup.reader import read_manifests
from streambus_broker.backup.repository import Repository, opener
from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.log.compaction import LaggedEndOffsets
from streambus_client import Admin, Producer
from streambus_protocol import BatchFlags, decode_columns, iterate_batches
from tests.broker.conftest import config_for
from tests.support.backups import saved

if TYPE_CHECKING:
    from pathlib import Path

KEYS = {b"%d" % number for number in range(20)}


async def keys_at(place: Repository, time_ms: int) -> tuple[int, set[bytes]]:
    """Give the end of the topic's log at a moment, and the keys that a restore would bring."""
    planner = RestorePlanner(time_ms)
    async for manifest, counts in read_manifests(place):
        if not planner.take(manifest, counts=counts):
            break
    plan = planner.plan(["table"])
    end, found = next((part.end.end_offset for part in plan.parts.values()), 0), set[bytes]()
    for each in plan.objects:
        body = await place.read(each.name)
        for piece in each.pieces:
            for header, batch in iterate_batches(
                body[piece.position : piece.position + piece.length]
            ):
                if header.next_offset <= end and not header.flags & BatchFlags.CONTROL:
                    found.update(key for key in decode_columns(batch).keys or [] if key)
    return end, found


async def moments(place: Repository) -> list[int]:
    return [
        each.time_ms async for manifest, _ in read_manifests(place) for each in manifest.moments
    ]


def test_each_restore_point_has_all_keys(tmp_path: Path) -> None:
    folder, value = tmp_path / "backup", random.randbytes(1_000)
    folder.mkdir()
    config = config_for(tmp_path / "data", retention_check_ms=100)
    with (
        EmbeddedBroker(config) as broker,
        Admin(broker.address) as admin,
        Producer(broker.address) as producer,
    ):
        admin.create_topic("table", config={"cleanup_policy": "compact"})
        admin.start_backup(str(folder))
        ends_s = time.monotonic() + 8  # it notes a moment each second, and saves every three
        while time.monotonic() < ends_s:
            for key in KEYS:
                producer.send("table", value, key=key)
            producer.flush()
            time.sleep(0.1)
        saved(broker)
    place, counts = opener("", None)(str(folder)), []
    for time_ms in asyncio.run(moments(place)):
        end, found = asyncio.run(keys_at(place, time_ms))
        if end >= len(KEYS):
            counts.append(len(found))
    assert counts
    assert set(counts) == {len(KEYS)}


def test_compaction_continues_behind_the_backup() -> None:
    lag_s = 60.0
    aged = LaggedEndOffsets(lag_s)
    assert aged.end(1, 10, 5.0) == 0
    assert aged.end(1, 20, 4.0 + lag_s) == 0
    assert aged.end(1, 30, 5.0 + lag_s) == 10
    assert aged.end(1, 40, 5.0 + 2 * lag_s) == 30
    assert aged.end(1, 3, 6.0 + 2 * lag_s) == 0  # reset
