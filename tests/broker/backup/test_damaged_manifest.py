"""`restore` listed no restore point before a damaged manifest, and refused the last such point."""

from __future__ import annotations

import asyncio
import datetime as dt
import re

import pytest

from streambus_broker.backup.format import manifest_name
from streambus_broker.backup.plan import NEWEST_MS
from streambus_broker.backup.reader import read_planner
from streambus_broker.backup.repository import Repository
from streambus_broker.objects.sealing import DamagedObjectError
from streambus_client import parse_time
from tests.links.sites import Site
from tests.support.simulated_backups import URL


@pytest.mark.parametrize("is_missing", [False, True], ids=["damaged", "missing"])
def test_refusal_names_a_usable_restore_point(is_missing: bool) -> None:
    site = Site(0, brokers=1)
    place, objects = Repository(URL, site.bucket, None), site.bucket.objects

    async def program() -> None:
        async with site.connected():
            await site.admin.start_backup(URL)
            while manifest_name(3) not in objects:
                await asyncio.sleep(1)
            await site.admin.stop_backup()
        objects[manifest_name(2)] = b""
        if is_missing:
            del objects[manifest_name(2)]
        with pytest.raises(DamagedObjectError, match="--at") as refusal:
            await read_planner(place, NEWEST_MS)
        [text] = re.findall(r"--at '(.*)'", str(refusal.value))
        planner = await read_planner(place, parse_time(text, dt.datetime.now(dt.UTC)).ms)
        last_whole, _ = await place.read_manifest(1)
        assert planner.plan().time_ms == last_whole.moments[-1].time_ms

    site.run(program)
