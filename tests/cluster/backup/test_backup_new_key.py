"""A broker never continues a backup with a key whose file was replaced."""

import asyncio
from random import Random

from streambus_broker.backup.reader import verify
from streambus_broker.backup.repository import Repository
from tests.links.sites import TOPIC, Site
from tests.support.simulated_backups import URL


def test_a_new_backup_at_the_same_url_uses_the_new_key(tmp_path):
    key = tmp_path / "key"
    key.write_text("11" * 32)
    site = Site(brokers=1, backup_key=str(key))

    async def save(value):
        await site.admin.start_backup(URL)
        await site.write(value)
        await asyncio.sleep(12)

    @site.run
    async def _():
        async with site.connected():
            await site.admin.create_topic(TOPIC)
            await save(b"old")
            key.write_text("22" * 32)
            await asyncio.sleep(6)
            assert "another key" in (await site.admin.backup_status()).problem
            await site.admin.stop_backup()
            site.bucket.objects.clear()
            await save(b"new")

    site.bucket.answers_s = 0
    assert any(name.startswith("data/") for name in site.bucket.objects)
    repository = Repository(URL, site.bucket, b"\x22" * 32)
    assert asyncio.run(verify(repository, 1.0, Random(0), lambda _: None)).problems == []
