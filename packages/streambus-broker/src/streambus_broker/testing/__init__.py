"""A whole cluster, its clients and your own program in one process, under virtual time.

    from streambus_broker.testing import SimulatedCluster

    cluster = SimulatedCluster(seed=7)

    async def program() -> None:
        async with AsyncProducer(cluster.address, random=cluster.random) as producer:
            await producer.send("orders", b"2 plums")
            cluster.kill(1)                         # between two instructions, as SIGKILL does
            await producer.send("orders", b"5 figs")

    cluster.run(program)

Start here: `SimulatedCluster` has brokers that can be killed, paused, isolated or powered off at
any point. Code on asyncio or anyio runs on it unchanged. Time advances only when nothing is left to
do, so an hour of faults takes seconds. The same seed gives the same run, if ``cluster.random`` is
the only source of randomness.

At a lower level, `Simulation` owns one seeded source of randomness, a `SimulatedLoop`, a
`SimulatedNetwork` behind ``create_server`` and ``create_connection``, and the `SimulatedProcess`es.
The simulated file system belongs to ``streambus_storage.testing``.
"""

from streambus_broker.testing.bucket import SimulatedBucket
from streambus_broker.testing.cluster import SimulatedCluster, first_failing_seed
from streambus_broker.testing.loop import (
    SimulatedLoop,
    SimulatedProcess,
    SimulationError,
    current_process,
)
from streambus_broker.testing.machine import Machine
from streambus_broker.testing.network import Faults, SimulatedNetwork
from streambus_broker.testing.world import Simulation

__all__ = [
    "Faults",
    "Machine",
    "SimulatedBucket",
    "SimulatedCluster",
    "SimulatedLoop",
    "SimulatedNetwork",
    "SimulatedProcess",
    "Simulation",
    "SimulationError",
    "current_process",
    "first_failing_seed",
]
