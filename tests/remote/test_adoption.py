"""A new cluster is rebuilt from the store alone."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest

from streambus_broker.controller.commands import AlterSettings, SetClusterSettings
from streambus_broker.partitions.delete_records import shorten
from streambus_client import AsyncConsumer
from streambus_client.errors import BrokerError, ClientError
from tests.links.sites import TOPIC, AbortError, Site, send_now
from tests.remote.sites import numbered
from tests.remote.support import (
    SETTINGS,
    TIERED,
    URL,
    brokers,
    logs,
    start_tiering,
    until,
    until_remote,
)
from tests.remote.test_jobs import PASSES_S, has_three_voters
from tests.support.slices import full_only, sliced


def play(story, *counts, **settings):
    """Run a story with a tiered cluster, and empty ones of these sizes that reach its store."""
    old = Site(0, brokers=1, **SETTINGS | settings)
    others = [Site(brokers=n, beside=old, bucket=old.bucket, **SETTINGS) for n in counts or (1,)]

    async def program():
        async with AsyncExitStack() as stack:
            for each in (old, *others):
                await stack.enter_async_context(each.connected())
            await start_tiering(old)
            await old.admin.create_topic(TOPIC, partitions=1, config=TIERED)
            await story(old, *others)
            jobs = (job for site in others for each in brokers(site) for job in each.jobs.jobs)
            assert not [job.problem for job in jobs if job.failures]

    old.run(program)


async def upload(site, *values, topic=TOPIC):
    await site.write(*values, topic=topic)
    await until_remote(site, topic, max(each.next_offset for each in logs(site, topic)))


async def lose(site):
    await asyncio.sleep(1)
    assert (await site.admin.describe_tiering()).description_lag_ms == 0
    for node_id in site.machines:
        site.kill(node_id)


def take(site, part):
    objects = site.bucket.objects
    return {name: objects.pop(name) for name in sorted(objects) if part in name}


@pytest.mark.parametrize("count", [pytest.param(1, marks=full_only), 3])
def test_topics_settings_and_records_return_as_they_last_were(count):
    async def story(old, new, third):
        async with old.aborted(b"aborted"):
            await old.write(*numbered(0, 8))
        await upload(old, b"last")
        for name in ("deleted", "again", "emptied"):
            await old.admin.create_topic(name, partitions=1, config=TIERED)
            await upload(old, b"gone", b"gone", topic=name)
        for name in ("deleted", "again"):
            await old.admin.delete_topic(name)
        await old.admin.create_topic("again", partitions=1, config=TIERED)
        await upload(old, b"second life", topic="again")
        await old.admin.create_topic("plain", config={"cleanup_policy": "compact"})
        await old.admin.alter_topic(TOPIC, partitions=2, config={"retention_ms": -1})
        await old.producer.send(TOPIC, b"added", partition=1)
        await until_remote(old, TOPIC, 1, partition=1)
        shorten(brokers(old)[0].node, logs(old, "emptied")[0], 2)
        expected = await old.records()
        await lose(old)

        async with AsyncConsumer(new.address, TOPIC, group="early", random=new.random) as early:
            with suppress(ClientError):
                await early.poll(timeout=1)
        assert brokers(new)[0].node.state.topics, "the client has created the coordination log"
        before = dict(old.bucket.objects)
        planned = await new.admin.rebuild_from_tier(URL, dry_run=True)
        assert (old.bucket.objects, planned.url) == (before, "")
        status = await new.admin.rebuild_from_tier(URL)
        assert (status.notes, status.problems, status.unresolved_count) == (planned.notes, (), 0)
        assert "empty     plain is not tiered" in status.notes
        names = {each.name for each in await new.admin.list_topics()}
        assert names == {TOPIC, "again", "emptied", "plain"}
        assert (await new.admin.describe_topic(TOPIC)).config["retention_ms"] == "-1"
        assert await new.records() == expected
        assert await new.values("again") == [b"second life"]
        assert await new.values("emptied") == []
        assert (await new.producer.send("emptied", b"next")).offset == 2
        await new.commit("group", 1)
        assert (await new.admin.rebuild_from_tier(URL)).unresolved_count == 0

        await upload(new, b"later")
        await until(lambda: not any(b"gone" in each for each in old.bucket.objects.values()))
        expected = await new.records()
        await lose(new)
        assert (await third.admin.rebuild_from_tier(URL)).unresolved_count == 0
        assert await third.records() == expected

    play(story, count, 1)


@pytest.mark.parametrize("described_count", [0, 4])
@pytest.mark.parametrize("lost", ["nothing", "manifest"])
def test_uploads_after_the_description_return_and_deleted_records_do_not(described_count, lost):
    async def story(old, new):
        await upload(old, *numbered(0, described_count))
        shorten(brokers(old)[0].node, logs(old, TOPIC)[0], start := described_count // 2)
        await asyncio.sleep(1)
        earlier = take(old, "descriptions")
        await upload(old, *numbered(described_count, 12))
        await lose(old)
        assert take(old, "descriptions"), "a lost description is written again"
        take(old, lost)
        old.bucket.objects |= earlier | {"descriptions/000000000999": b"torn"}
        status = await new.admin.rebuild_from_tier(URL)
        assert status.unresolved_count == 0
        assert "descriptions/000000000999 is damaged" in status.notes[-1]
        assert await new.values() == numbered(start, 12)

    play(story)


def test_missing_segments_and_undescribed_topics_are_reported_and_nothing_is_deleted():
    async def story(old, new):
        await upload(old, *numbered(0, 6))
        earlier = take(old, "descriptions")
        await old.admin.create_topic("late", partitions=1, config=TIERED)
        await upload(old, b"undescribed", topic="late")
        await lose(old)
        take(old, "descriptions")
        old.bucket.objects |= earlier
        first, *others = sorted(each for each in old.bucket.objects if "segment" in each)
        del old.bucket.objects[first]
        assert (await new.admin.rebuild_from_tier(URL)).unresolved_count == 2
        await asyncio.sleep(PASSES_S)
        assert old.bucket.objects.keys() >= set(others)

    play(story)


def test_a_living_cluster_is_fenced_before_its_controller_notices():
    async def story(old, new):
        await upload(old, *numbered(0, 6))
        [job] = [each for each in brokers(old)[0].jobs.jobs if each.name == "tier_deletion"]
        job.interval_s = 10  # the check of the claim
        await asyncio.sleep(1)
        await new.admin.rebuild_from_tier(URL)
        new.kill(1)
        before = dict(old.bucket.objects)
        await old.write(*numbered(6, 12))
        await asyncio.sleep(3)
        assert logs(old, TOPIC)[0].local_start_offset == 6
        await old.admin.delete_topic(TOPIC)
        await asyncio.sleep(3 * PASSES_S)
        assert before.items() <= old.bucket.objects.items()
        assert (await old.admin.describe_tiering()).is_suspended
        with pytest.raises(BrokerError, match="other hosts"):
            await old.admin.start_tiering(URL)
        new.start(1)
        await upload(new, b"later")
        assert await new.values() == [*numbered(0, 6), b"later"]

    play(story)


@pytest.mark.parametrize("delay_s", sliced(ci=[0.35, 0.5], full=[0.2, 0.35, 0.5, 0.65]))
def test_a_rebuild_survives_the_loss_of_its_controller(delay_s):
    async def story(old, new):
        await upload(old, *numbered(0, 6))
        await lose(old)
        await until(lambda: all(map(has_three_voters, brokers(new))))
        call = asyncio.create_task(new.admin.rebuild_from_tier(URL))
        await asyncio.sleep(delay_s)
        new.kill(controller := brokers(new)[0].quorum.controller)
        await asyncio.sleep(3)
        new.start(controller)
        assert not (await call).is_suspended
        await upload(new, b"later")
        assert await new.values() == [*numbered(0, 6), b"later"]

    play(story, 3)


def test_a_refused_rebuild_fences_nobody():
    async def story(old, new):
        await upload(old, b"one")
        await new.admin.create_topic("own")
        for site, reason in ((old, "has a store"), (new, "has had topics")):
            with pytest.raises(BrokerError, match=reason):
                await site.admin.rebuild_from_tier(URL)
        await upload(old, b"two")
        await lose(old)
        for part, reason in (("descriptions", "no readable description"), ("", "is not a store")):
            take(old, part)
            with pytest.raises(BrokerError, match=reason):
                await new.admin.rebuild_from_tier(URL)

    play(story)


def test_status_shows_an_outdated_description():
    async def story(old, _new):
        await upload(old, b"one")
        old.bucket.failing = 1
        await old.admin.create_topic("new")
        await asyncio.sleep(2)
        status = await old.admin.describe_tiering()
        assert status.description_lag_ms >= 1900
        assert "description is not updated" in str(status.problems)
        old.bucket.failing = 0
        await lose(old)

    play(story)


@pytest.mark.parametrize("commits", [False, True])
def test_a_transaction_whose_marker_was_not_uploaded_keeps_its_outcome(commits):
    async def story(old, new):
        await old.admin.alter_topic(TOPIC, config={"local_retention_bytes": 1 << 20})
        await old.write(b"before")
        with suppress(AbortError):
            async with old.producer.transaction() as transaction:
                await send_now(transaction, large := old.random.randbytes(5000))
                if not commits:
                    raise AbortError
        await until(lambda: (remote := logs(old, TOPIC)[0].remote) and remote.end_offset == 2)
        await lose(old)
        await new.admin.rebuild_from_tier(URL)
        expected = [b"before", large] if commits else [b"before"]
        assert await new.values() == expected
        await new.admin.recall_remote_records(TOPIC)
        await until(lambda: logs(new, TOPIC)[0].remote is None)
        await new.power_cut()
        assert (await new.producer.send(TOPIC, b"after")).offset == 2
        assert await new.values() == [*expected, b"after"]
        assert not new.transactions_in_log()

    play(story)


@pytest.mark.parametrize("cause", ["setting", "compaction", "broker", "late broker"])
def test_the_defaults_of_the_new_cluster_delete_no_rebuilt_record(cause):
    """The former cluster keeps its records for ever, by a flag."""
    old = Site(0, brokers=1, **SETTINGS, default_retention_ms=-1)
    count = 3 if cause == "late broker" else 1
    new = Site(brokers=count, beside=old, bucket=old.bucket, **SETTINGS, default_retention_ms=1000)
    command = {
        "setting": SetClusterSettings((("default_retention_ms", 1000),)),
        "compaction": SetClusterSettings((("default_cleanup_policy", "compact"),)),
        "broker": AlterSettings("broker", "1", {"default_retention_bytes": 1}),
    }.get(cause)
    late = new.machines.pop(3, None)

    @old.run
    async def _():
        async with old.connected(), new.connected():
            await start_tiering(old)
            await old.admin.create_topic(TOPIC, partitions=1, config=TIERED)
            await upload(old, *numbered(0, 6))
            await lose(old)
            if command:
                await brokers(new)[0].quorum.propose(command)
            notes = (await new.admin.rebuild_from_tier(URL)).notes
            if late:
                new.machines[3] = late
                new.start(3)
            await asyncio.sleep(5)
            await upload(new, b"later")
            assert await new.values() == [*numbered(0, 6), b"later"]
            assert ("its former default" in notes[-1]) == bool(command)


def test_the_oldest_segments_may_return_after_a_rebuild_without_manifests():
    async def story(old, new):
        await asyncio.sleep(1)
        earlier = take(old, "descriptions")
        await upload(old, *numbered(0, 9))
        await lose(old)
        take(old, "descriptions")
        late = take(old, "manifest") | take(old, min(e for e in old.bucket.objects if "logs/" in e))
        old.bucket.objects |= earlier
        assert (await new.admin.rebuild_from_tier(URL)).unresolved_count == 1
        old.bucket.objects |= late
        assert (await new.admin.start_tiering(URL)).unresolved_count == 0
        assert await new.values() == numbered(0, 9)

    play(story)


def test_a_cluster_that_takes_its_store_back_keeps_the_records_of_the_rebuilt_one():
    async def story(old, new):
        await upload(old, b"common")
        await new.admin.rebuild_from_tier(URL)
        await upload(new, b"only in the store")
        await lose(new)
        await old.admin.recall_remote_records(TOPIC)
        await old.write(*numbered(0, 3))
        await old.admin.start_tiering(URL, take_over=True)
        await asyncio.sleep(2 * PASSES_S)
        assert any(b"only in the store" in each for each in old.bucket.objects.values())
        assert "its log lacks" in str((await old.admin.describe_tiering()).problems)

    play(story)


def test_a_rebuild_and_a_take_over_succeed_if_another_claim_comes_first():
    async def story(old, new):
        create = old.bucket.create

        async def lose_race(name, data):
            if name.startswith("claims/"):
                old.bucket.objects[name], old.bucket.create = b"another claim", create
            await create(name, data)

        await upload(old, b"kept")
        await lose(old)
        old.bucket.create = lose_race
        await new.admin.rebuild_from_tier(URL)
        await asyncio.sleep(1)
        old.bucket.create = lose_race
        await new.admin.start_tiering(URL, take_over=True)
        assert old.bucket.create == create
        assert await new.values() == [b"kept"]

    play(story)
