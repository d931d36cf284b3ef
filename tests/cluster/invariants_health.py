"""Health tells the truth: it reports every long outage, and no problem once all is healed."""

import asyncio
from functools import partial

from streambus_client import TopicPartition
from streambus_client.errors import BrokerUnreachableError
from tests.cluster.workloads import ORDER_PARTITIONS, ORDERS
from tests.support.clients import retry_until_done
from tests.support.history import CheckFailedError

LONG_S = 30.0
_FAILOVER_S = 3.0
"""Health is not asked earlier: its report of a failover says nothing about the time after it."""


async def check_outage(admin, producer, importer):
    """Check that under the current faults, reads and writes succeed or health reports the outage.

    Returns:
        The health checks that correctly reported a failure.
    """

    async def write():
        for number in range(ORDER_PARTITIONS):
            await retry_until_done(partial(producer.send, ORDERS, b"probe", partition=number))

    async def read():
        for number in range(ORDER_PARTITIONS):
            await retry_until_done(partial(importer.read, TopicPartition(ORDERS, number), 0))

    loop = asyncio.get_running_loop()
    ends_s = loop.time() + LONG_S
    probes = {"can_write": asyncio.create_task(write()), "can_read": asyncio.create_task(read())}
    try:
        while (await asyncio.wait(probes.values(), timeout=_FAILOVER_S))[1]:
            try:
                health = await admin.cluster_health([ORDERS])
            except BrokerUnreachableError:
                return list(probes)
            stalled = [answer for answer, probe in probes.items() if not probe.done()]
            wrong = [answer for answer in stalled if getattr(health, answer)]
            if not wrong:
                return stalled
            if loop.time() > ends_s:
                raise CheckFailedError(
                    f"health says {wrong} after {LONG_S:g} s of outage: {health}"
                )
        return []
    finally:
        for probe in probes.values():
            if not probe.cancel():
                probe.result()
        await asyncio.wait(probes.values())


async def check_healed(admin, *, is_redundant):
    health = await admin.cluster_health()
    answers = (health.can_write, health.can_read, health.can_lose_broker)
    if health.problems or answers != (True, True, is_redundant):
        raise CheckFailedError(f"the healed cluster's health is {answers}: {health.problems}")
