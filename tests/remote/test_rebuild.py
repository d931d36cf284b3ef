"""`tier start` rebuilds lost manifests, and never hides lost segments."""

import asyncio

import pytest

from streambus_broker.remote import manifest
from streambus_broker.remote.repository import TierRepository
from streambus_broker.tiering import rebuild
from streambus_client.errors import BrokerError
from tests.recovery.test_matrix import consumer_of, drain
from tests.remote.sites import TieredSite, fill, numbered
from tests.remote.support import URL, start_tiering
from tests.support.slices import full_only


def play(story):
    """Run a story on 16 remote records of two leader epochs, with empty caches."""
    site = TieredSite(seed=0, brokers=1)

    @site.run
    async def _():
        async with site.connected():
            await start_tiering(site)
            await fill(site)
            await site.power_cut()
            await site.write(*numbered(10, 16))
            await site.offload()
            await story(site, site.bucket.objects)
            await site.write(*numbered(16, 20))
            await site.offload()
            await asyncio.sleep(16)  # for two deletion passes
            await site.power_cut()
            assert await site.values() == numbered(0, 20)


@pytest.mark.parametrize(
    "loss",
    [
        pytest.param("newest", marks=full_only),
        "corrupt",
        pytest.param("older", marks=full_only),
        "all",
    ],
)
def test_a_rebuild_restores_the_segments_and_epochs(loss, monkeypatch):
    for module in (manifest, rebuild):
        monkeypatch.setattr(module, "SEGMENTS_MAX", 2)

    @play
    async def _(site, objects):
        repository, name = TierRepository(site.bucket, None), site.log.remote.manifest
        before = await repository.read_manifest(name)
        segments = [each async for each in repository.segments(before)]
        manifests = [each for each in objects if "manifest" in each]
        for each in {"older": [before.older[0].name], "all": manifests}.get(loss, [name]):
            del objects[each]
        if loss == "corrupt":
            objects[name] = b"rubbish"
        assert "offsets 0 to 17 was rebuilt" in str(await site.admin.start_tiering(URL))
        after = await repository.read_manifest(site.log.remote.manifest)
        assert [each async for each in repository.segments(after)] == segments
        assert after.epochs == before.epochs
        assert "rebuilt" not in str(await site.admin.start_tiering(URL))


@pytest.mark.parametrize(
    "also_lost",
    [pytest.param("nothing", marks=full_only), "manifest", pytest.param("logs/", marks=full_only)],
)
def test_a_missing_segment_is_an_error_until_it_is_put_back(also_lost):
    @play
    async def _(site, objects):
        segment = sorted(each for each in objects if "segment" in each)[1]
        names = [each for each in objects if each == segment or also_lost in each]
        removed = {each: objects.pop(each) for each in names}
        offsets = "0 to 17" if also_lost == "logs/" else "3 to 6"
        for _ in range(2):
            assert f"offsets {offsets} are missing" in str(await site.admin.start_tiering(URL))
        async with consumer_of(site) as consumer:
            with pytest.raises(BrokerError, match="is missing"):
                await drain(consumer)
        objects.update(removed)
        assert "are missing" not in str(await site.admin.start_tiering(URL))


def test_later_leaders_and_longer_retries_win():
    rows = [(1, 0, 5), (1, 0, 3), (1, 5, 9), (1, 9, 20), (2, 7, 8), (2, 7, 12), (2, 15, 16)]
    found = rebuild.chain((row[0], manifest.Extent(*row, 0, 0, 0)) for row in rows)
    assert [each[:3] for each in found] == [(1, 0, 5), (1, 5, 7), (2, 7, 12), (2, 15, 16)]
