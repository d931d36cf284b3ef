"""Brokers with simulated disks, clocks and network, which real clients reach through a `Bridge`."""

import asyncio
import time
from concurrent.futures import Future
from contextlib import contextmanager
from random import Random

from streambus_broker import Broker, BrokerConfig
from streambus_broker.testing import Machine, SimulatedBucket
from streambus_client import AsyncAdmin, AsyncConsumer
from tests.guarantees.bridge import HOST
from tests.guarantees.settings import TOPIC
from tests.support.waiting import wait_until


class Cluster:
    """Starts the brokers, and kills them when the bridge closes."""

    def __init__(self, bridge, brokers, *, subnet="127.0.1", **settings):
        self.bridge, self._settings = bridge, settings
        simulation = bridge.simulation
        self.bucket = SimulatedBucket(simulation.random)
        self.machines = {
            each: Machine(simulation, each, self.bucket, subnet) for each in range(1, brokers + 1)
        }
        self._ports = {each: bridge.forward() for each in self.machines}
        self._http_ports = {}
        self.address = ",".join(f"{HOST}:{port}" for port in self._ports.values())
        self._skew_ms = int(time.time() * 1000) - simulation.wall_clock_ms()
        for node_id in self.machines:
            self.set_clock(node_id, 0)
        self.start(*self.machines)
        bridge.callback(self.kill, *self.machines)

    def start(self, *node_ids):
        for node_id in node_ids:
            self.bridge.call(self._start, self.machines[node_id])
        self.skip(0.1)
        self.skip_until(lambda: self.admin("cluster_health").can_write)

    def _start(self, machine):
        config = BrokerConfig(
            data_dir="/broker",
            listen=f"{HOST}:{self._ports[machine.node_id]}",
            node_id=machine.node_id,
            voters=",".join(f"{each}@{HOST}:{port}" for each, port in self._ports.items()),
            http="off",
            http_api=True,
            **self._settings,
        )

        async def serve():
            doors = machine.doors(Random(machine.simulation.random.random()), 0.000_5)
            async with Broker(config, doors=doors) as machine.broker:
                await machine.broker.failed.wait()
                raise machine.broker.failure

        machine.begin(machine.name).start(serve).add_done_callback(asyncio.Task.result)

    def url(self, node_id):
        """The topic's URL at a broker. The HTTP port opens on first use."""

        async def start_http():
            machine.broker.start_http(listener)

        if node_id not in self._http_ports:
            machine, listener = self.machines[node_id], self.bridge.listen()
            self._http_ports[node_id] = listener.getsockname()[1]
            self.bridge.run(machine.process.start, start_http)
        return f"http://{HOST}:{self._http_ports[node_id]}/v1/topics/{TOPIC}"

    # --- time and faults ---

    def skip(self, seconds):
        """Let virtual time pass. Clients can send nothing meanwhile."""
        self.bridge.run(asyncio.sleep, seconds)

    def skip_until(self, condition, step_s=0.25):
        wait_until(lambda: condition() or self.skip(step_s), pause_s=0)

    def set_clock(self, node_id, skew_ms):
        self.bridge.call(self.machines[node_id].set_clock, self._skew_ms + skew_ms)

    def kill(self, *node_ids):
        def kill():
            for node_id in node_ids:
                self.machines[node_id].kill()
                self._http_ports.pop(node_id, None)

        self.bridge.call(kill)

    @contextmanager
    def power_cut_at_last_response(self):
        """Restart all brokers with only the data that was synced at the block's last response."""

        def copy_disks():
            for each in machines:
                disks[each] = each.disk.power_cut(Random(0), "drop")

        machines, disks = self.machines.values(), {}
        for machine in machines:
            machine.sync_delay_s = 0.01  # much longer than a response takes
        self.bridge.on_response = copy_disks
        yield
        self.kill(*self.machines)
        self.bridge.call(setattr, self.bridge, "on_response", lambda: None)
        for machine in machines:
            machine.disk, machine.sync_delay_s = disks[machine], 0
        self.start(*self.machines)

    def watch_request(self, value, *, drop_responses=False):
        """Return a future of the next `Relay` whose client sends this value."""

        def on_request(relay, data):
            if value in data and not seen.done():
                relay.drops_responses = drop_responses
                seen.set_result(relay)

        seen, self.bridge.on_request = Future(), on_request
        return seen

    # --- clients inside the simulation, whose waits take no real time ---

    def admin(self, method, *arguments, **options):
        async def call():
            async with AsyncAdmin(self.address) as admin:
                return await getattr(admin, method)(*arguments, **options)

        return self.bridge.run(call)

    def create_topic(self, name=TOPIC, partitions=1, **config):
        self.admin("create_topic", name, partitions=partitions, config=config)
        self.skip(0.2)  # until every broker knows it

    def leader(self):
        return self.admin("describe_topic", TOPIC).partitions[0].leader

    def follower(self):
        leader = self.leader()
        return next(n for n, each in self.machines.items() if each.alive and n != leader)

    def records(self, topic=TOPIC, **options):
        async def read():
            async with AsyncConsumer(self.address, topic, start="earliest", **options) as consumer:
                batches = consumer.batches(until=await consumer.latest())
                return [record async for batch in batches for record in batch.records()]

        return self.bridge.run(read)

    def values(self, topic=TOPIC, **options):
        return [each.value for each in self.records(topic, **options)]

    def wait_until_stored(self, *values, topic=TOPIC):
        """Wait until the log holds these values, even if their transaction is open."""
        wait_until(lambda: set(values) <= set(self.values(topic, isolation="uncommitted")))

    def log(self):
        """The values of the topic's only partition, by offset."""
        return {each.offset: each.value for each in self.records()}
