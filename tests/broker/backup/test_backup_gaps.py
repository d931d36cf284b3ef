"""The controller kept numbering manifests in a store that had lost the earlier ones."""

from __future__ import annotations

import asyncio

from streambus_broker.backup.coordinator import CHECK_S
from tests.cluster.backup.test_backup_faults import LOSS_S_MAX, restores
from tests.links.sites import TOPIC, Site
from tests.support.simulated_backups import URL


async def save_one(site: Site) -> None:
    await site.admin.create_topic(TOPIC, partitions=1)
    await site.write(b"a")
    await asyncio.sleep(LOSS_S_MAX + 0.3)  # between two looks of the controller


async def start_again(site: Site) -> None:
    await site.admin.start_backup(URL)
    await site.write(b"c")
    await asyncio.sleep(2 * CHECK_S)
    assert (await site.admin.backup_status()).problem is None


@restores(b"a", b"c", brokers=1)
async def test_repository_is_emptied_between_stop_and_start(site: Site, *_: Site) -> None:
    await save_one(site)
    await site.admin.stop_backup()
    site.bucket.objects.clear()
    await start_again(site)


@restores(b"a", b"c", brokers=1)
async def test_repository_is_emptied_during_a_backup(site: Site, *_: Site) -> None:
    await save_one(site)
    site.bucket.objects.clear()
    await asyncio.sleep(CHECK_S)
    assert "start again" in str((await site.admin.backup_status()).problem)
    await start_again(site)


@restores(b"a", b"b", b"c", brokers=1)
async def test_the_store_returns_to_a_snapshot(site: Site, *_: Site) -> None:
    await save_one(site)
    snapshot = dict(site.bucket.objects)
    await site.write(b"b")
    await asyncio.sleep(LOSS_S_MAX)
    site.bucket.objects = dict(snapshot)
    await asyncio.sleep(CHECK_S)
    assert "has lost manifests/" in str((await site.admin.backup_status()).problem)
    assert site.bucket.objects == snapshot
    await start_again(site)
