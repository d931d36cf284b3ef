"""Deleted and abandoned groups leave a bounded number of settings and metric series."""

import asyncio

import pytest

from streambus_broker.controller.commands import AlterSettings
from streambus_broker.http.metrics.groups import group_metrics
from streambus_broker.network.steps import run_to_completion
from streambus_client import Retry
from streambus_client.errors import ClientError
from streambus_protocol import coordination_partition
from tests.links.sites import TOPIC, Site

SETTINGS = {"session_timeout_ms": 30_000}


def run(scenario, **settings):
    site = Site(0, brokers=1, **settings)

    async def program():
        async with site.connected():
            await site.admin.create_topic(TOPIC)
            await scenario(site, site.machines[1].broker)

    site.run(program, limit_s=3600)


def names(broker):
    return {name for _, name, _ in broker.node.state.scoped_settings.rows()}


def test_settings_end_with_a_queue_and_expire_without_a_group():
    async def scenario(site, broker):
        for name in ("deleted", "abandoned", "unused"):
            await site.admin.alter_group_settings(name, SETTINGS)
        for name in ("deleted", "abandoned"):
            await site.commit(name, 0)
        for name in ("queue", "deleted-queue"):
            await site.admin.create_queue(name, TOPIC, retry=Retry(8))
        for name in ("deleted", "deleted-queue"):
            await site.admin.delete_group(name)
        await asyncio.sleep(8)
        assert names(broker) == {"deleted", "abandoned", "unused", "queue"}
        await asyncio.sleep(20)
        assert names(broker) == {"abandoned", "queue"}
        await asyncio.sleep(240)
        assert names(broker) == {"queue"}

    run(scenario, group_retention_ms=10_000)


def test_a_crowded_table_drops_deleted_groups_first():
    async def scenario(site, broker):
        for name in ("live", "deleted"):
            await site.commit(name, 0)
            await site.admin.alter_group_settings(name, SETTINGS)
        await asyncio.sleep(10)
        await site.admin.delete_group("deleted")
        for first in range(0, 9100, 100):
            commands = (AlterSettings("group", f"g{first + at}", SETTINGS) for at in range(100))
            await asyncio.gather(*map(broker.quorum.propose, commands))
        await asyncio.sleep(10)
        assert names(broker) == {"live", *(f"g{at}" for at in range(9100))}
        await asyncio.sleep(700)
        assert names(broker) == {"live", *(f"g{at}" for at in range(101, 9100))}

    run(scenario)


def test_metrics_report_the_empty_groups_that_were_used_last():
    async def scenario(site, broker):
        await site.write(b"v")
        for name, offset in (("a", 0), ("b", 0), ("c", 0), ("d", 0), ("a", 1)):
            await site.commit(name, offset)
            await asyncio.sleep(1)
        offsets, *_, omitted = run_to_completion(group_metrics(broker))
        assert {each.labels["consumergroup"] for each in offsets.samples} == {"a", "d"}
        assert omitted.samples[0].value == 2

    run(scenario, metrics_empty_group_offsets_max=2)


def test_groups_beyond_the_limit_are_refused_until_one_is_deleted():
    first, second, *_ = (f"g{at}" for at in range(999) if coordination_partition(f"g{at}") == 0)

    async def scenario(site, _):
        await site.commit(first, 0)
        with pytest.raises(ClientError, match="groups_max"):
            await site.commit(second, 0)
        await site.commit(first, 0)
        await site.admin.delete_group(first)
        await site.commit(second, 0)

    run(scenario, groups_max=1)
