"""A broker starts and deletes topics although another program has taken all free space."""

import asyncio
from random import Random

from streambus_client import AsyncAdmin, AsyncProducer
from tests.cluster.calm import ScriptedCluster, fault_free_shape

MIB = 1 << 20


def test_a_broker_starts_repeatedly_on_a_full_disk_and_deletes_a_topic():
    cluster = ScriptedCluster(1, fault_free_shape(voters=1))
    hosts, random = cluster.hosts, Random(1)
    [host] = hosts.all
    host.disk.capacity_bytes = 100 * MIB

    async def script():
        await cluster.ready()
        async with (
            AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin,
            AsyncProducer(hosts.bootstrap, random=Random(2)) as producer,
        ):
            await admin.create_topic("bulk", partitions=1)
            for _ in range(100):
                await producer.send("bulk", random.randbytes(20_000))
            for _ in range(5):  # the reserves of the trees last for two starts
                hosts.kill(host, power_loss=False)
                host.disk.capacity_bytes = host.disk.used_bytes
                hosts.start(host)
                await cluster.until(lambda: cluster.has_session(1), "the start")
                await asyncio.sleep(2)
            await admin.delete_topic("bulk")
            await cluster.until(lambda: host.disk.room_bytes > MIB, "free space")

    cluster.run(script)
