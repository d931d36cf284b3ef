"""A restore to an earlier point reissued ids that later restore points contained."""

from __future__ import annotations

import asyncio
from random import Random

from streambus_broker.backup.format import MANIFESTS
from streambus_broker.backup.reader import read_planner
from streambus_broker.backup.repository import Repository
from streambus_broker.backup.topics import restore_cluster
from streambus_broker.controller.backup import PRODUCER_ID_MARGIN, SCHEMA_ID_MARGIN
from streambus_broker.controller.commands import ChangeSchemas, TakeProducerIds
from streambus_broker.controller.schemas import SchemaRecord
from streambus_broker.testing import SimulatedBucket
from tests.links.sites import TOPIC, Site
from tests.support.simulated_backups import URL

IMPORTED_ID = SCHEMA_ID_MARGIN + 1
"""A migration keeps the ids of the other registry, however high they are."""


def test_ids_begin_above_the_last_readable_restore_point() -> None:
    place = Repository(URL, bucket := SimulatedBucket(Random(0)), None)
    old, new = Site(0, brokers=1, bucket=bucket), Site(1, brokers=1)

    async def live() -> int:
        async with old.connected():
            await old.admin.start_backup(URL)
            await old.admin.create_topic(TOPIC, partitions=1)
            await old.write(b"early")
            await asyncio.sleep(10)
            early_ms = (await old.admin.backup_status()).last_ms
            broker = old.machines[1].broker
            assert broker is not None
            assert early_ms is not None
            record = SchemaRecord(IMPORTED_ID, "AVRO", b"digest", '"int"')
            await broker.quorum.propose(ChangeSchemas(0, (record,), {}, IMPORTED_ID + 1))
            await broker.quorum.propose(TakeProducerIds(2 * PRODUCER_ID_MARGIN))
            await asyncio.sleep(40)
            return early_ms

    async def restore(at_ms: int) -> None:
        async with new.connected():
            plan = (await read_planner(place, at_ms)).plan()
            await restore_cluster(place, plan, new.admin, new.importer, lambda _: None)
            assert await new.values() == [b"early"]
            broker = new.machines[1].broker
            assert broker is not None
            state = broker.node.state
            assert not state.schemas.records
            assert state.schemas.next_id > IMPORTED_ID
            assert state.next_producer_id > 2 * PRODUCER_ID_MARGIN

    at_ms = old.run(live)
    bucket.objects[max(name for name in bucket.objects if name.startswith(MANIFESTS))] = b"damaged"
    new.run(lambda: restore(at_ms))
