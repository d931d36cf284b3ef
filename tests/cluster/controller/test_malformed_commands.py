"""A malformed command in the metadata log is refused, and every broker continues and restarts."""

from random import Random

import msgpack

from streambus_broker.controller import commands as c
from streambus_client import AsyncAdmin
from streambus_protocol import ErrorCode
from tests.cluster.calm import ScriptedCluster

MALFORMED = [
    b"\xc1",
    msgpack.packb([1, 9999]),
    msgpack.packb([2, 1, "id"]),
    *map(
        c.encode_command,
        [
            c.CreateTopic("u", b"u" * 16, "three", 1, {}, 100),
            c.CreateTopic("u", b"u" * 16, 1, 3, {"retention_ms": "long"}, 100),
            c.AlterTopic("t", -1, {"no_such_setting": 1}, (), 100),
            c.SetClusterSettings((("replication_throttle_bytes_per_s", "fast"),)),
            c.SetClusterSettings((("default_retention_ms", -7),)),
            c.TakeProducerIds(2**63 - 1),
            c.RegisterBroker(9, b"i", b"s", None, "port", None, 1, c.LEVEL_MAX),
            c.Reassign((("t",),)),
            c.ChangeSchemas(0, subjects={"s": (1,)}),
        ],
    ),
]


def test_malformed_commands_are_refused_and_replayed_without_harm():
    cluster = ScriptedCluster(1)
    hosts = cluster.hosts

    async def script():
        await cluster.ready()
        async with AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin:
            await admin.create_topic("t", partitions=1)
            for data in MALFORMED:
                code, *_ = await cluster.controller().broker.quorum.server.propose(data)
                assert code == ErrorCode.INVALID_REQUEST, data
            for host in hosts.all:
                hosts.kill(host, power_loss=False)
                hosts.start(host)
            await cluster.ready()
            await admin.create_topic("after", partitions=1)
            assert {each.name for each in await admin.list_topics()} == {"t", "after"}

    cluster.run(script)
