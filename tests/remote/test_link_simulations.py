"""The simulated failovers and failbacks of links, with the main topic tiered on both sites."""

import asyncio

import pytest

from tests.atomic_links import simulate as atomic_links
from tests.links import simulate as links
from tests.links.sites import TOPIC
from tests.remote.support import SETTINGS, TIERED, logs, start_tiering, until
from tests.support.slices import full_only, sliced


def with_tiering(scenario):
    class Tiered(scenario):
        settings = SETTINGS

        async def _program(self):
            sites = self._east, self._west
            for site in sites:
                await start_tiering(site)
            virtual_s, *_ = await asyncio.gather(super()._program(), *map(tier_topic, sites))
            assert all(logs(site, TOPIC)[0].remote for site in sites)
            return virtual_s

    return Tiered


async def tier_topic(site):
    await until(lambda: logs(site, TOPIC))
    await site.admin.alter_topic(TOPIC, config=TIERED)


@pytest.mark.parametrize(
    "subject", [links, pytest.param(atomic_links, marks=full_only)], ids=["plain", "atomic"]
)
def test_tiered_sites_fail_over_and_back(subject):
    assert with_tiering(subject.Scenario)(2, sliced(ci=1.0, full=3.0)).run().acknowledged
