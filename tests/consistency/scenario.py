"""Programs meet late messages, a wrong clock, tiny limits and changing settings.

Each seed draws up to three programs, its limits, and a few kinds of fault. Afterwards every
program must succeed again, and `history` checks what the programs were told.
"""

import asyncio
import contextlib
from dataclasses import replace
from random import Random

from streambus_broker.testing import Faults
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer, TopicPartition
from streambus_client.errors import ClientError, GroupNotFoundError
from streambus_protocol import COORDINATION_TOPIC, ApiKey
from tests.consistency.history import VALUE_BYTES, History, StoredOffset, require
from tests.consistency.kafka_workloads import (
    KafkaCommits,
    KafkaSends,
    KafkaTransfers,
    carries_kafka,
)
from tests.consistency.workloads import (
    INPUT,
    ORDERS,
    OUTPUT,
    PARTITIONS,
    Billing,
    Commits,
    Jobs,
    Sends,
    Transfers,
)
from tests.coordinators.pace import SHORT
from tests.coordinators.scenario import _PROGRESS_S, GroupScenario, _report
from tests.support.late import carries

DAY_MS = 86_400_000
_EXPIRY_S = 0.3
_IDLE_GROUP = "idle"
WORKLOADS = (
    (Sends, KafkaSends), (Transfers,), (KafkaTransfers,), (Billing,), (Commits,), (KafkaCommits,),
    (Jobs,),
)  # fmt: skip
_PEER_REQUESTS = (
    ApiKey.REPLICA_FETCH, ApiKey.REPLICA_PROGRESS, ApiKey.KEEPALIVE, ApiKey.RAFT_MESSAGES,
)  # fmt: skip
_TINY_SETTINGS = {
    "producer_idle_ms_max": (1000, 1500),
    "transaction_outcomes_max": (10, 12),
    "fetch_bytes_max": (1024, 2048),
    "fetch_session_partitions_max": (0, 2),
}
_TINY_PRODUCER_LIMITS = {"broker_max": (1, 2), "partition_max": (1, 2)}
"""These are below the minimum of their settings, so that two producers reach them."""
_TINY_CONSTANTS = {
    "streambus_broker.coordinators.group.offsets.PARTITION_RANGES": (0, 2),
    "streambus_broker.coordinators.group.offsets.SHARED_RANGES_MAX": (2, 4),
    "streambus_broker.coordinators.shard.REFRESH_BYTES_MIN": (1000, 3000),
    "streambus_broker.coordinators.transactor._EXPIRY_BATCH_MAX": (1, 2),
    "streambus_broker.coordinators.txn.markers._MARKERS_MAX": (1, 2),
    "streambus_broker.coordinators.txn.state.OPEN_MAX": (2, 4),
    "streambus_broker.coordinators.txn.state.KEEP_ABORTED_MS": (1, 200),
}
_CHANGED_SETTINGS = (
    ("max_message_bytes", 4 * VALUE_BYTES), ("max_message_bytes", VALUE_BYTES),
    ("min_insync_replicas", 3), ("compression", "zstd"), ("timestamp_before_ms_max", 100),
    ("message_timestamp_type", "append_time"), ("retention_ms", DAY_MS),
)  # fmt: skip


class ConsistencyScenario(GroupScenario):
    """One run, with the arguments of `GroupScenario`."""

    long_pace = replace(
        SHORT, durations_s=(1.0, 2.0), lasts_s=(0.3, 0.8, 2.0), family=1,
        shape=SHORT.shape | {"drift": 0.0, "lag_ms_max": 1000, "memtable_bytes": 1 << 20},
        constants={"streambus_broker.broker.EXPIRE_S": _EXPIRY_S},
    )  # fmt: skip

    def __init__(self, seed, duration_s=None, **options):
        super().__init__(seed, duration_s, **options)
        self.random = random = self.simulation.random
        self.history = History()
        self.stepped = asyncio.Event()
        drawn = random.sample(WORKLOADS, random.choice((1, 1, 2)))
        kinds = [kind for each in drawn for kind in each]
        self.workers = [kind(self, number) for number, kind in enumerate(kinds, 1)]
        settings, constants = self._draw(_TINY_SETTINGS), self._draw(_TINY_CONSTANTS)
        self.limits = settings | constants | self._draw(_TINY_PRODUCER_LIMITS)
        self.hosts.opened = self._limit_producers
        others = [self._jump_clock, self._change_setting, self._move_leader, self._crash]
        delays = [self._delay_request, self._delay_message]
        self._faults = [*delays, random.choice(delays), *random.sample(others, 2)]
        timeout_ms = 3000
        if self._crash in self._faults:  # leaders and members have to fail over within the run
            timeout_ms, constants = 800, constants | SHORT.constants
        self.pace = replace(self.pace, constants=self.pace.constants | constants)
        for host in self.hosts.all:
            host.flags = settings | {"retention_check_ms": 500, "broker_timeout_ms": timeout_ms}
        self._skewed_host = self._pick_broker()
        self.first_skew_ms = self._set_wrong_clock() if random.random() < 0.3 else 0
        self._idle_offset = StoredOffset(_IDLE_GROUP)
        late_probability = random.choice((0, 0, 0.003))
        self.simulation.network.use(Faults(late_probability=late_probability, late_s_max=2.0))
        self.simulation.trace(str([[each.name for each in self.workers], self.limits]))

    def _draw(self, limits):
        """Make about half of the limits tiny."""
        chosen = [name for name in limits if self.random.random() < 0.5]
        return {name: self.random.randint(*limits[name]) for name in chosen}

    def _limit_producers(self, host):
        for name in self.limits.keys() & _TINY_PRODUCER_LIMITS:
            setattr(host.node.producer_limits, name, self.limits[name])

    def client(self, kind, *arguments, **options):
        return kind(
            self.hosts.bootstrap, *arguments, random=Random(self.random.random()),
            request_timeout_ms=800, connect_timeout_ms=500, retry_backoff_ms_max=300, **options,
        )  # fmt: skip

    async def _script(self):
        network = self.simulation.network
        faults = network.faults
        network.use(Faults())
        for host in self.hosts.all:
            self.hosts.start(host)
        self._operator = self.simulation.process("operator", "10.0.0.100")
        await self._until(lambda: all(h.node and h.node.registration for h in self.hosts.all))
        async with self.client(AsyncAdmin) as self._admin:
            await self._operator.start(self._prepare)
            network.use(faults)
            await self._run_programs()
            await self._operator.start(self._check)
        self._operator.kill()
        for each in (*self.workers, *self.hosts.all):
            each.process.kill()

    async def _run_programs(self):
        if self.random.random() < 0.3:
            self._operator.start(self._follow).add_done_callback(_report)
        for worker in self.workers:
            worker.start()
        await self._inject_faults()
        self._heal()
        self.healed = True
        await self._until(lambda: all(each.is_done for each in self.workers))
        await self._until(self._is_settled)

    async def _until(self, condition):
        ends_s = self.simulation.loop.time() + _PROGRESS_S
        while not condition():
            stuck = {each.name: each.last_error for each in self.workers if not each.is_done}
            require(self.simulation.loop.time() < ends_s, f"no progress: {stuck or 'the brokers'}")
            await asyncio.sleep(0.05)

    def _is_settled(self):
        return all(
            host.node and not any(log.transactions.open for log in host.node.logs.values())
            for host in self.hosts.all
        )

    async def _prepare(self):
        await self._admin.create_topic(INPUT, replication_factor=3)
        await self._admin.create_topic(OUTPUT, partitions=PARTITIONS, replication_factor=3)
        async with self.client(AsyncProducer, now_ms=self.simulation.wall_clock_ms) as producer:
            keys = [b"%d" % (each % 3) for each in range(ORDERS)]
            await producer.submit_many(INPUT, [b"%d" % each for each in range(ORDERS)], keys)
        await self._admin.reset_group(_IDLE_GROUP, {TopicPartition(INPUT, 0): 7})
        self._idle_offset.acknowledge(7)
        for worker in self.workers:
            await worker.prepare(self._admin)

    # --- faults --------------------------------------------------------------------------------

    async def _inject_faults(self):
        random, loop = self.random, self.simulation.loop
        self._ends_s = loop.time() + self.duration_s

        async def repeat(fault):
            await asyncio.sleep(0.5 * random.random())
            while loop.time() < self._ends_s:
                await fault()
                await asyncio.sleep(0.2 * random.random())

        await asyncio.gather(*map(repeat, self._faults))
        self._skewed_host.set_clock(0)
        await asyncio.sleep(_EXPIRY_S)

    def _random_duration_s(self):
        left_s = self._ends_s + 0.3 - self.simulation.loop.time()
        return min(super()._random_duration_s(), left_s)

    async def _delay_request(self):
        """Delay one of a program's requests, or its response."""
        worker = self.random.choice(self.workers)
        api = self.random.choice(worker.requests)
        matcher = carries_kafka if isinstance(api, str) else carries
        await self._delay(matcher(api, source=worker.host), api)

    async def _delay_message(self):
        """Delay a request between brokers, or its response."""
        apis = [api for each in self.workers for api in each.peer_requests]
        api = self.random.choice([*apis, self.random.choice(_PEER_REQUESTS)])
        await self._delay(carries(api), api)

    async def _delay(self, matches, api):
        caught = asyncio.Event()

        def catch(*write):
            if matches(*write):
                caught.set()
            return caught.is_set()

        delay = self.simulation.network.delay_next(catch)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(caught.wait(), 0.4)
        if sender := delay.transport:
            self.simulation.trace("delayed", repr(api))
            if self.random.random() < 0.25:
                self.simulation.happened("lost response")
                sender.peer.silent = True
                delay.release()
                await asyncio.sleep(0.4 * self.random.random())
                sender.fail(ConnectionResetError())
            else:
                if self.random.random() < 0.8:  # as a proxy does; otherwise the sender times out
                    sender.fail(ConnectionResetError())
                await self._await_arrival()
        delay.release()

    async def _await_arrival(self):
        """Wait for a random time, or until the programs are a few steps further."""
        if self.random.random() < 0.3:
            await asyncio.sleep(self._random_duration_s())
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1.0):
                for _ in range(self.random.choice((1, 1, 2, 2, 3))):
                    self.stepped.clear()
                    await self.stepped.wait()

    def _set_wrong_clock(self):
        skew_ms = self.random.choice((-1, 1)) * self.random.choice(
            (5_000, 7_200_000, 40 * DAY_MS, 400 * DAY_MS)
        )
        self.simulation.happened("wrong clock", self._skewed_host.node_id, skew_ms)
        self._skewed_host.set_clock(skew_ms)
        return skew_ms

    async def _jump_clock(self):
        self._set_wrong_clock()
        await asyncio.sleep(max(self._random_duration_s() for _ in range(3)))
        self.simulation.trace("right clock")
        self._skewed_host.set_clock(0)
        await asyncio.sleep(_EXPIRY_S)

    async def _change_setting(self):
        name, value = self.random.choice(_CHANGED_SETTINGS)
        self.simulation.happened("changed setting", name, value)
        for each in (value, None):
            await self._administer(self._admin.alter_topic, OUTPUT, config={name: each})
            await asyncio.sleep(self._random_duration_s())

    async def _move_leader(self):
        where = self.random.choice((OUTPUT, COORDINATION_TOPIC)), self.random.randrange(PARTITIONS)
        replicas = self.random.sample(list(self.hosts.hosts), 3)
        self.simulation.happened("moved leader", *where, replicas[0])
        await self._administer(self._admin.reassign, {where: replicas})
        await self._administer(self._admin.elect_leaders)
        await asyncio.sleep(self._random_duration_s())

    async def _crash(self):
        """Inject a fault of the group simulation."""
        await self.random.choice(self._fault_kinds())()
        await asyncio.sleep(self._random_duration_s())

    async def _administer(self, call, *arguments, **options):
        """Repeat a call in the operator's process until it succeeds."""

        async def repeat():
            for _ in range(50):
                with contextlib.suppress(ClientError):
                    return await call(*arguments, **options)
                await asyncio.sleep(0.2)
            return await call(*arguments, **options)

        return await self._operator.start(repeat)

    # --- checks --------------------------------------------------------------------------------

    async def _follow(self):
        rack = self.random.choice(("", "r1"))
        async with self.client(AsyncConsumer, OUTPUT, start="earliest", client_rack=rack) as reader:
            while not self.stopping:
                with contextlib.suppress(ClientError):
                    for record in await reader.poll(timeout=0.5):
                        self.history.follow(record.partition, record.value)

    async def stored_offset(self, group):
        """A group's offset in `INPUT`, or None."""

        async def describe():
            with contextlib.suppress(GroupNotFoundError):
                for each in (await self._admin.describe_group(group)).partitions:
                    return each.offset
            return None

        return await self._administer(describe)

    async def read(self, *topics):
        """All committed records of some topics."""

        async def read():
            records = []
            async with self.client(AsyncConsumer, topics, start="earliest") as reader:
                for where, end in (await reader.latest()).items():
                    while (await reader.positions())[where] < end:
                        records += await reader.poll(timeout=0.05)
            return records

        return await self._administer(read)

    async def _check(self):
        self._idle_offset.check(await self.stored_offset(_IDLE_GROUP))
        logs, orders = {}, 0
        for record in await self.read(INPUT, OUTPUT):
            self.handled[record.topic, record.partition, record.offset] += 1
            if record.topic == OUTPUT:
                logs.setdefault(record.partition, []).append(record.value)
            else:
                orders += 1
        require(orders == ORDERS, f"lost write: {orders} of {ORDERS} orders are left")
        self.history.check(logs)
        self.acknowledged = {v for w in self.history.writes if w.is_stored for v in w.values}
        for worker in self.workers:
            await worker.check()
