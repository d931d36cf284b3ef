"""A broker whose write-ahead log lost its end says so, and copies the records again."""

import asyncio
from random import Random

from streambus_client import AsyncAdmin, AsyncProducer
from tests.cluster.calm import ScriptedCluster, fault_free_shape

VALUE = Random(0).randbytes(1000)


def test_a_truncated_wal_is_logged_and_healed():
    cluster = ScriptedCluster(1, fault_free_shape())
    hosts, heard = cluster.hosts, []
    hosts.heard = lambda _host, _operation, event: heard.append(event)

    async def script():
        await cluster.ready()
        async with (
            AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin,
            AsyncProducer(hosts.bootstrap, random=Random(2)) as producer,
        ):
            await admin.create_topic("t")
            await producer.send("t", VALUE)
        assert "write-ahead log" not in str(heard)
        host = hosts.hosts[1]
        hosts.kill(host, power_loss=False)
        for path in host.disk.files():
            if (position := host.disk.content(path).find(VALUE[:16])) >= 0:
                host.disk.shorten(path, position)
        hosts.start(host)
        await cluster.ready()
        await asyncio.sleep(5)
        assert "dropped the incomplete end of a write-ahead log" in heard
        assert "its write-ahead log was truncated" in str(heard)
        assert host.broker.node.logs["t", 0].next_offset == 1

    cluster.run(script)
