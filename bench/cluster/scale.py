"""``python -m bench.cluster.scale [BROKERS_PER_HOST ...]``: the idle work of six simulated hosts.

The figures are counts per virtual second, so they do not depend on the machine.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from typing import Any
from unittest.mock import patch

from streambus_broker import BrokerConfig
from streambus_client import AsyncAdmin
from streambus_protocol import encode_frame
from tests.support.simulated_racks import Racks

_HOSTS, _PARTITIONS_PER_BROKER = 6, 8
_SETTLE_S, _WINDOW_S = 2, 12


def measure(brokers_per_host: int) -> dict[str, int]:
    """Count the connections, and the requests per second between brokers."""
    layout = " ".join([f"-{host}" for host in range(_HOSTS)] * brokers_per_host)
    cluster: Any = Racks(layout, broker_timeout_ms=BrokerConfig().broker_timeout_ms)
    sent = Counter[str]()

    def count(key: Any, *rest: Any) -> bytes:
        sent[key.name] += 1
        return encode_frame(key, *rest)

    async def program() -> dict[str, int]:
        size = len(cluster.machines)
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.create_topic("t", partitions=size * _PARTITIONS_PER_BROKER)
        await asyncio.sleep(_SETTLE_S)
        with patch("streambus_broker.network.peers.encode_frame", count):
            await asyncio.sleep(_WINDOW_S)
        connections = sum(len(e.broker.node.server.connections) for e in cluster.machines.values())
        rates = {name: round(total / _WINDOW_S) for name, total in sorted(sent.items())}
        return {"brokers": size, "connections": connections, **rates}

    return dict(cluster.run(program))


if __name__ == "__main__":
    for argument in sys.argv[1:] or ("1", "4", "16"):
        print(measure(int(argument)), flush=True)
