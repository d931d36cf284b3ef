"""Settings of topics, brokers and groups take effect in a cluster, and outlive it."""

import asyncio

import pytest

from streambus_broker.config.scoped import SETTING_LEVELS, GroupSettings
from streambus_broker.config.topics import FLAG_DEFAULTS, TOPIC_DEFAULTS
from streambus_broker.controller import commands as c
from streambus_broker.controller import state_machine
from streambus_broker.controller.setting_changes import level_of_command
from streambus_broker.controller.state import ClusterState
from streambus_broker.coordinators.group.sessions import GroupSessions, MemberSession
from streambus_broker.errors import RefusedError
from streambus_client import AsyncConsumer, AsyncProducer, TopicPartition
from streambus_client.errors import InvalidSettingError, UnsupportedByBrokerError
from streambus_protocol import ErrorCode
from tests.links.sites import LINK, TOPIC, Site
from tests.upgrades.releases import two_releases


def cluster_state(*commands):
    state = ClusterState()
    brokers = [
        c.RegisterBroker(n, b"i", b"%d" % n, "h", n, None, 1, c.LEVEL_MAX) for n in (1, 2, 3)
    ]
    for command in (c.FormCluster("id", c.LEVEL_MAX), *brokers, *commands):
        state.adopt(state_machine.plan(state, c.decode_command(c.encode_command(command))))
    return state


def create(overrides=None, assignments=()):
    return c.CreateTopic("t", b"i" * 16, 1, 2, overrides or {}, 100, assignments=assignments)


async def send(site, value, acks="all"):
    async with AsyncProducer(site.address, acks=acks, random=site.random) as producer:
        await producer.send(TOPIC, value, key=b"k")


async def first_value(site):
    async with AsyncConsumer(site.address, TOPIC, start="earliest", random=site.random) as consumer:
        async for record in consumer:
            return record.value
    return None


def test_assignments_are_followed():
    state = cluster_state(
        create(assignments=((3, 1),)), c.AlterTopic("t", 3, {}, (), 100, ((2, 3), (2, 3)))
    )
    placed = [(each.leader, each.replicas) for each in state.topics["t"].partitions]
    assert placed == [(3, (3, 1)), (2, (2, 3)), (2, (2, 3))]


@pytest.mark.parametrize("assignments", [((1, 99),), ((1, 1),), ((1,),), ((),), ((1, 2), (1, 2))])
def test_invalid_assignments_are_refused(assignments):
    with pytest.raises(RefusedError) as caught:
        cluster_state(create(), c.AlterTopic("t", 2, {}, (), 100, assignments))
    assert caught.value.code == ErrorCode.INVALID_ASSIGNMENT


@pytest.mark.parametrize(
    ("command", "level"),
    [
        (create({"max_message_bytes": 15 << 20, "cleanup_policy": "compact"}), 1),
        (create({"max_message_bytes": 16 << 20}), 5),
        (create({"max_message_bytes": 1000}), 5),
        (create({"cleanup_policy": "none"}), 5),
        (create({"kafka.preallocate": "true"}), 5),
        (c.AlterTopic("t", -1, {"flush_ms": -1}, (), 100), 5),
        (c.SetClusterSettings((("default_max_message_bytes", 16 << 20),)), 5),
        (c.ReportTopicDefaults(1, 1, {"max_message_bytes": 16 << 20}, ()), 5),
    ],
)
def test_values_that_earlier_releases_refuse_need_their_level(command, level):
    assert level_of_command(command) == level


@pytest.mark.parametrize(
    "command",
    [
        c.AlterTopic("t", -1, {"flush_ms": 1}, (), 100, expected=(("flush_ms", None),)),
        c.AlterSettings("broker", "", {"default_flush_ms": 1}, (("default_flush_ms", None),)),
    ],
)
def test_change_computed_from_an_outdated_value_is_refused(command):
    state = cluster_state(create(), command)
    with pytest.raises(RefusedError, match="concurrently"):
        state_machine.plan(state, command)


def test_snapshot_and_restore_keep_the_settings():
    saved = cluster_state(
        create({"kafka.preallocate": "true"}),
        c.AlterSettings("group", "g", {"session_timeout_ms": 50_000}),
        c.AlterSettings(
            "broker", "", {"leader_throttle_bytes_per_s": 7, "default_retention_ms": 9}
        ),
        c.AlterSettings("broker", "2", {"leader_throttle_bytes_per_s": 8}),
    )
    state = cluster_state(c.Restore(saved.encode()))
    scoped = state.scoped_settings
    assert scoped.of_group("g").session_timeout_ms == 50_000
    assert [scoped.of_broker(each).leader_throttle_bytes_per_s for each in (1, 2)] == [7, 8]
    assert state.settings == {"default_retention_ms": 9}
    assert state.topics["t"].overrides["kafka.preallocate"] == "true"


def test_shorter_session_timeout_ends_no_running_session():
    sessions = GroupSessions()
    session = sessions.by_member["m"] = MemberSession(0.0)
    sessions.configure(GroupSettings(session_timeout_ms=60_000))
    sessions.configure(GroupSettings(session_timeout_ms=6_000))
    assert session.expires_at(named=False) == 60
    session.record_heartbeat(1, 0, (), 58.0)
    assert session.expires_at(named=False) == 64


def test_silent_member_stays_for_the_session_timeout_of_its_group():
    site = Site(0, brokers=1)

    async def member():
        async with AsyncConsumer(site.address, TOPIC, group="g", random=site.random) as consumer:
            async for _ in consumer:
                pass

    async def program():
        async with site.connected():
            await site.admin.create_topic(TOPIC)
            with pytest.raises(InvalidSettingError):
                await site.admin.alter_group_settings("g", {"session_timeout_ms": 1})
            await site.admin.alter_group_settings("g", {"session_timeout_ms": "30s"})
            process = site.process("member")
            process.start(member)
            await asyncio.sleep(5)
            process.pause()
            for wait_s, count in ((25, 1), (8, 0)):
                await asyncio.sleep(wait_s)
                assert sum(each.member_count for each in await site.admin.list_groups()) == count
            process.kill()

    site.run(program, limit_s=600)


def test_large_record_and_settings_reach_followers_and_a_link():
    east = Site(0, brokers=2, request_bytes_max=20 << 20)
    west = Site(brokers=1, beside=east)
    value = bytes(17 << 20)
    config = {"max_message_bytes": "20971520", "kafka.preallocate": "true", "segment_ms": "5"}

    async def program():
        async with east.connected(), west.connected():
            await east.admin.create_topic(TOPIC, replication_factor=2, config=config)
            await send(east, value)
            assert not (await east.admin.compare_replicas(TopicPartition(TOPIC, 0), (1, 2)))[1]
            await west.admin.create_link(LINK, east.address)
            await asyncio.sleep(10)
            assert await first_value(west) == value
            assert config.items() <= (await west.admin.describe_topic(TOPIC)).config.items()
            await east.admin.alter_topic(TOPIC, config={"kafka.preallocate": None})
            await asyncio.sleep(10)
            assert "kafka.preallocate" not in (await west.admin.describe_topic(TOPIC)).config

    east.run(program, limit_s=600)


@pytest.mark.parametrize(
    ("config", "wait_s"), [({"flush_messages": 1}, 0), ({"flush_ms": 99}, 0.1)]
)
def test_flushed_record_survives_a_power_loss_with_acks_1(config, wait_s):
    site = Site(0, brokers=1)

    async def program():
        async with site.connected():
            await site.admin.create_topic(TOPIC, config=config)
            await send(site, bytes(100_000), acks=1)
            await asyncio.sleep(wait_s)
            site.kill(1, power_loss=True)
            site.start(1)
            await site.ready()
            assert await first_value(site) == bytes(100_000)

    site.run(program, limit_s=600)


@pytest.mark.parametrize("acks", [0, 1])
def test_flush_ms_syncs_every_record_in_time(acks):
    site = Site(0, brokers=1)

    async def program():
        async with site.connected():
            await site.admin.create_topic(TOPIC, config={"flush_ms": 20})
            tree = site.machines[1].broker.node.store.tree
            for _ in range(5):
                before = tree.last_sequence
                await send(site, b"v", acks=acks)
                await asyncio.sleep(0.02)
                assert before < tree.durable_sequence == tree.last_sequence

    site.run(program, limit_s=600)


@pytest.mark.parametrize(("ratio", "first"), [(0.01, b"new"), (1, b"old")])
def test_small_log_is_compacted_after_segment_ms(ratio, first):
    site = Site(0, brokers=1, retention_check_ms=500)
    config = {"cleanup_policy": "compact", "segment_ms": 1000, "min_cleanable_dirty_ratio": ratio}

    async def program():
        async with site.connected():
            await site.admin.create_topic(TOPIC, config=config)
            await send(site, b"old")
            await send(site, b"new")
            await asyncio.sleep(5)
            assert await first_value(site) == first

    site.run(program, limit_s=600)


def test_unclean_election_waits_for_its_setting():
    site = Site(0, brokers=3)

    async def program():
        async with site.connected():
            config = {"min_insync_replicas": 1}
            await site.admin.create_topic(TOPIC, replication_factor=2, config=config)
            await send(site, b"kept")
            leader, follower = (await site.admin.describe_topic(TOPIC)).partitions[0].replicas
            topics = site.machines[6 - leader - follower].broker.node.state.topics
            site.kill(follower)
            await asyncio.sleep(12)
            await send(site, b"lost")
            site.kill(leader)
            site.start(follower)
            await asyncio.sleep(20)
            assert topics[TOPIC].partitions[0].leader == -1
            await site.admin.alter_topic(TOPIC, config={"unclean_leader_election": True})
            await asyncio.sleep(12)
            assert topics[TOPIC].partitions[0].leader == follower
            assert await first_value(site) == b"kept"

    site.run(program, limit_s=600)


def test_existing_topics_follow_the_clusters_min_insync_replicas():
    site = Site(0, brokers=3)

    async def program():
        async with site.connected():
            await site.admin.create_topic(TOPIC)
            await site.admin.create_topic("own", config={"min_insync_replicas": 2})
            await site.admin.alter_broker_settings(None, {"default_min_insync_replicas": 3})
            leader, follower, _ = (await site.admin.describe_topic(TOPIC)).partitions[0].replicas
            site.kill(follower)
            await asyncio.sleep(12)
            topics = site.machines[leader].broker.node.state.topics
            assert [len(topics[each].partitions[0].in_sync) for each in (TOPIC, "own")] == [3, 2]
            sending = asyncio.create_task(send(site, b"held"))
            await asyncio.sleep(5)
            assert not sending.done()
            await site.admin.alter_broker_settings(None, {"default_min_insync_replicas": None})
            await sending
            assert await first_value(site) == b"held"

    site.run(program, limit_s=600)


def test_every_topic_default_is_a_cluster_setting():
    site = Site(0, brokers=3)
    chosen = {"flush_ms": "5", "unclean_leader_election": "true", "retention_ms": "9"}
    changes = {f"default_{key}": value for key, value in chosen.items()}

    async def alter(settings):
        listed = await site.admin.alter_cluster(settings)
        assert {f"default_{key}" for key in TOPIC_DEFAULTS} < {each.key for each in listed}
        await asyncio.sleep(1)
        return {each.key: each.value for each in listed[:-1] if each.source == "cluster"}

    async def program():
        async with site.connected():
            await site.admin.create_topic(TOPIC)
            before = (await site.admin.describe_topic(TOPIC)).config
            for invalid in ({"default_flush_messages": 0}, {"default_importing": True}):
                with pytest.raises(InvalidSettingError):
                    await alter(changes | invalid)
            assert await alter({}) == {}
            assert await alter(changes) == changes
            assert (await site.admin.describe_topic(TOPIC)).config == {**before, **chosen}
            await site.admin.alter_broker_settings(None, {"default_flush_ms": 6})
            assert await alter({}) == changes | {"default_flush_ms": "6"}
            assert await alter(dict.fromkeys(changes)) == {}
            assert (await site.admin.describe_topic(TOPIC)).config == before

    site.run(program, limit_s=600)


@pytest.mark.parametrize("key", sorted(TOPIC_DEFAULTS.keys() - FLAG_DEFAULTS.keys()))
def test_a_topic_setting_and_its_default_wait_for_their_level(key):
    site, level, value = Site(0, brokers=1), SETTING_LEVELS[key], TOPIC_DEFAULTS[key]

    async def program():
        async with site.connected():
            before = await site.admin.alter_cluster()
            with pytest.raises(UnsupportedByBrokerError, match=f"level {level}"):
                await site.admin.create_topic(TOPIC, config={key: value})
            with pytest.raises(UnsupportedByBrokerError, match=f"level {level}"):
                await site.admin.alter_cluster({"default_partitions": 2, f"default_{key}": value})
            assert await site.admin.alter_cluster({f"default_{key}": None}) == before

    with two_releases(level - 1):
        site.run(program, limit_s=600)
