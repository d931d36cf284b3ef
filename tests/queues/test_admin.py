"""Creating, describing and redriving queues through the admin client."""

import asyncio
import math
from datetime import timedelta

import pytest

from streambus_broker.config.scoped import QUEUE_SETTINGS, GroupSettings
from streambus_client import RedriveResult, Retry, TopicPartition
from streambus_client._admin.queue_definition import DEFAULTS
from streambus_client.errors import (
    GroupNotFoundError,
    InvalidArgumentError,
    InvalidSettingError,
    InvalidTopicError,
    WrongGroupKindError,
)
from tests.queues.raw import DAY_MS, REJECT, RELEASE, offsets, simulated


async def create(world, **options):
    world.group = "mail"
    await world.admin.create_queue("mail", "jobs", **options)
    return await world.member()


async def stored(admin):
    found = await admin.alter_group_settings("mail")
    return {each.key: each.value for each in found if each.source == "group"}


def test_defaults_are_the_brokers():
    unset, native = GroupSettings(), GroupSettings().for_queue("queue")
    expected = {key: str(getattr(native, key)) for key in QUEUE_SETTINGS}
    assert {key: value or str(getattr(unset, key)) for key, value in DEFAULTS.items()} == expected


@simulated()
async def test_concurrent_creations_make_topics_and_settings(world):
    options = {"retry": Retry(8), "dead_letters": "new.dead", "order": "key"}
    calls = [world.admin.create_queue("mail", "new", **options) for _ in range(4)]
    assert any(await asyncio.gather(*calls))
    queue = await world.admin.describe_queue("mail")
    assert (queue.settings["attempts_max"], queue.settings["order"]) == ("8", "key")
    assert (queue.unfinished, queue.oldest_age_ms, queue.partitions[0].topic) == (0, None, "new")
    assert (await stored(world.admin))["isolation_level"] == "read_committed"
    assert await world.admin.offsets("new.dead")


@simulated(brokers=1)
async def test_delays_are_enabled_unless_the_topic_has_a_limit(world):
    configs = {"a": {"retention_ms": DAY_MS}, "b": {"retention_ms": -1}, "c": {"delay_ms_max": 0}}

    async def limits():
        return [int((await world.admin.describe_topic(e)).config["delay_ms_max"]) for e in configs]

    for name, config in configs.items():
        await world.admin.create_topic(name, config=config)
    await world.admin.create_queue("mail", list(configs))
    assert await limits() == [DAY_MS // 2, 365 * DAY_MS, 0]
    await world.admin.create_queue("mail", list(configs), delay_ms_max=5)
    assert await limits() == [5, 5, 5]


@simulated(brokers=1)
async def test_repeat_keeps_locks_and_tuning_but_a_new_queue_inherits_nothing(world):
    member = await create(world, order="key", dead_letters="dead")
    await world.configure(locks_max=7)
    await world.send(2)
    jobs, state = await member.fetch(), world.cluster.machines[1].broker.node.state
    index = state.index
    assert not await world.admin.create_queue("mail", "jobs", order="key", dead_letters="dead")
    assert state.index == index
    await member.ack(jobs, closing=True)
    with pytest.raises(InvalidArgumentError, match="which the queue reads"):
        await world.admin.create_queue("mail", "dead")
    await world.admin.delete_group("mail")
    assert await world.admin.create_queue("mail", "jobs")
    defaults = DEFAULTS | {"attempts_max": "15", "retry_wait_ms_max": "300000"}
    assert await stored(world.admin) == {key: value for key, value in defaults.items() if value}
    assert (await world.admin.describe_queue("mail")).available == 2


@simulated(brokers=1)
async def test_refusal_and_dry_run_change_nothing(world):
    topics = await world.admin.list_topics()
    for error, options in [
        (InvalidArgumentError, {"dead_letters": "new"}),
        (InvalidArgumentError, {"retry": Retry(on=KeyError)}),
        (InvalidArgumentError, {"retry": Retry(wait_ms_max=math.inf)}),
        (InvalidArgumentError, {"retry": 8}),
        (InvalidArgumentError, {"order": "partition"}),
        (InvalidArgumentError, {"order": "key", "settings": {"order": "none"}}),
        (InvalidArgumentError, {"start": timedelta(-1)}),
        (InvalidArgumentError, {"name": "é" * 200}),
        (InvalidArgumentError, {"topics": []}),
        (InvalidArgumentError, {"topics": None}),
        (InvalidArgumentError, {"topics": "__coordination"}),
        (InvalidSettingError, {"retry": Retry(256)}),
        (InvalidSettingError, {"lock_duration_ms": 1}),
        (InvalidSettingError, {"delay_ms_max": 2**62}),
        (InvalidTopicError, {"dead_letters": "a b"}),
        (WrongGroupKindError, {"name": "plain"}),
    ]:
        with pytest.raises(error):
            await world.admin.create_queue(**{"name": "mail", "topics": "new", **options})
    assert await world.admin.create_queue("mail", "new", validate_only=True)
    assert (await world.admin.list_topics(), await stored(world.admin)) == (topics, {})
    with pytest.raises(GroupNotFoundError):
        await world.admin.describe_queue("mail")


@simulated()
async def test_start_is_fixed_when_the_call_returns(world):
    await world.send(3)
    await asyncio.sleep(10)
    await world.send(2)
    await world.admin.create_queue("recent", "jobs", start=timedelta(seconds=5))
    member = await create(world, start="latest")
    await world.send(1)
    assert offsets(await member.fetch()) == [5]
    assert (await world.admin.describe_queue("recent")).available == 3


@simulated()
async def test_creation_waits_for_a_leader_with_late_metadata(world):
    machines, controller = world.cluster.machines, (await world.admin.cluster()).controller
    late, other = set(machines) - {controller}
    await world.admin.reassign({("jobs", 0): [late]})
    name = next(f"q{n}" for n in range(99) if world.coordinator(f"q{n}") == other)
    await asyncio.sleep(10)
    await world.send(3)
    world.cluster.simulation.network.slow(machines[controller].name, machines[late].name, 0.4)
    await world.admin.create_queue(name, "jobs", start="latest")
    assert (await world.admin.describe_queue(name)).available == 0
    for number in range(6):  # some of these topics get the late leader
        assert await world.admin.create_queue(f"new{number}", f"new{number}")


@simulated(brokers=1)
async def test_replay_reads_the_brokers_letters_and_mentions_redrive(world):
    member = await create(world, dead_letters="dead")
    for copy in ("true", "false"):
        await world.configure(dead_letter_copy=copy)
        await world.send(1, value=copy.encode(), due_ms=lambda _: world.now_ms)
        await member.drain(REJECT)
    assert len(await world.letters()) == 2
    result = await world.admin.replay_dead_letters("mail", "dead")
    assert "group redrive" in result.warnings[-1]
    assert [job.value for job in await member.fetch()] == [b"true", b"false"]


@simulated()
async def test_counts_lag_redrive_and_reset(world):
    admin, member = world.admin, await create(world)
    await world.send(15)
    jobs = await member.fetch(10)
    await member.ack(jobs[1:3], RELEASE, DAY_MS)
    await member.ack(jobs[3:6], REJECT)
    await member.ack(jobs[6:])
    queue = await admin.describe_queue("mail")
    counts = queue.acquired, queue.waiting, queue.dead, queue.accepted, queue.available
    assert counts == (1, 2, 3, 4, 5)
    assert (await admin.describe_group("mail")).lag == queue.unfinished == 8
    assert [each.kind for each in await admin.list_groups()] == ["share", "consumer"]
    assert await admin.redrive_queue("mail", validate_only=True) == RedriveResult(3, 0)
    world.cluster.kill(world.leader())
    assert await admin.redrive_queue("mail") == RedriveResult(3, 0)
    assert await admin.redrive_queue("mail") == RedriveResult(0, 0)
    await admin.reset_group("mail", {TopicPartition("jobs", 0): 2})
    assert (await admin.describe_group("mail")).lag == 13
