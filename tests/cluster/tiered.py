"""A simulated run whose topics are tiered, under the general faults and those of the store.

It makes the checks of `scenario.Scenario` and `invariants_tier`. A consumer reads the main topic
from its start again and again. Even seeds add transactions. Odd seeds add a topic that loses
records to retention by size, or to retention by time and DeleteRecords. At the end, retention
and the deletion of objects must catch up.
"""

import asyncio
import contextlib
from collections import Counter
from dataclasses import replace
from functools import partial
from random import Random

from streambus_client import AsyncAdmin, AsyncConsumer, AsyncImporter, AsyncProducer
from streambus_client.errors import ClientError, OffsetOutOfRangeError
from streambus_protocol.kafka.messages import delete_records
from tests.cluster.combined import scaled_down
from tests.cluster.invariants_tier import TierChecker
from tests.cluster.nemesis import Nemesis
from tests.cluster.scenario import CLIENTS, SETTLE_S, Scenario
from tests.cluster.shape import random_shape
from tests.cluster.workloads import ORDER_PARTITIONS, ORDERS, Transactions
from tests.links.sites import committed_records
from tests.remote.reading import kafka_connection
from tests.remote.support import TIERED, URL
from tests.support.clients import TOPIC, retry_until_done
from tests.support.history import CheckFailedError, Reader, name_of

EXPIRING = "expiring"
_SEGMENT_BYTES, _RECORD_BYTES, _RETAINED = 4096, 1500, 5
_LATENCY_S = 0.01
_OLD_COUNT, _DECADE_MS = 6, 3650 * 86_400_000
_TROUBLES = {"store fails": 1.0, "slow store": 0.7, "new disk": 1.5}


class TieredNemesis(Nemesis):
    async def run(self):
        await asyncio.sleep(0.8)  # the first records become remote
        await super().run()

    async def _store_fails(self):
        self._spawn(self._impair("failing", self._random.choice((0.3, 1.0)), 0.0))

    async def _slow_store(self):
        self._spawn(self._impair("answers_s", self._random.choice((0.3, 2.0)), _LATENCY_S))

    async def _impair(self, name, value, healthy):
        setattr(self.hosts.bucket, name, value)
        await asyncio.sleep(self._random_duration_s())
        setattr(self.hosts.bucket, name, healthy)

    async def _new_disk(self):
        if self.hosts.rebuilding is None and self._storages_are_known():
            host = self.hosts.rebuilding = self._pick_host()
            self._kill_now(host, power_loss=False)
            self.hosts.wipe(host, "its disk was replaced")
            self._spawn(self._restart_killed(host))


class Expiring:
    """Writes to a topic that retains at least `_RETAINED` records, by their size."""

    def __init__(self):
        self.acknowledged = {}
        self.config = {"retention_bytes": _RETAINED * _RECORD_BYTES}

    def start_min(self, end):
        return end - _RETAINED - 2

    async def write(self, producer, random):
        value = random.randbytes(_RECORD_BYTES)
        with contextlib.suppress(ClientError):
            self.acknowledged[(await producer.send(EXPIRING, value)).offset] = value
            return len(self.acknowledged) > 2 * _RETAINED  # enough for some to expire
        return False

    def check(self, records):
        found = {offset: value for (_, offset), (_, _, value) in records.items()}
        end = max([*found, *self.acknowledged]) + 1
        # Uncommitted records count towards the size, and may be truncated later.
        start = min([*found, end - _RETAINED // 2])
        for offset, value in self.acknowledged.items():
            if offset >= start and found.get(offset) != value:
                raise CheckFailedError(f"{EXPIRING} has lost offset {offset}: {list(found)}")


class Deleting:
    """Writes old records and then new ones, sends DeleteRecords, and lets the old ones expire."""

    def __init__(self, hosts, open_admin):
        self.config = {"retention_ms": -1}
        self._hosts, self._open_admin = hosts, open_admin
        self._acknowledged = {}
        self._old_end = self._requested = self._deleted = 0
        self._expires = False

    def start_min(self, _end):
        return max(self._deleted, self._old_end - 1)  # one may share a segment with a new record

    async def write(self, producer, random):
        value, count = random.randbytes(_RECORD_BYTES), len(self._acknowledged)
        with contextlib.suppress(ClientError, OSError, EOFError):
            timestamp_ms = 1000 if count < _OLD_COUNT else None
            offset = (await producer.send(EXPIRING, value, timestamp_ms=timestamp_ms)).offset
            self._acknowledged[offset] = value
            if timestamp_ms:
                self._old_end = offset + 1
            if count > _OLD_COUNT + 2 and not self._expires:
                async with self._open_admin() as admin:
                    await admin.alter_topic(EXPIRING, config={"retention_ms": _DECADE_MS})
                self._expires = True
            if random.random() < 0.2:
                async with asyncio.timeout(1):
                    await self._delete_before(random.randint(0, offset + 1))
            return self._expires
        return False

    async def _delete_before(self, offset):
        self._requested = max(self._requested, offset)
        wanted = (delete_records.DeleteRecordsPartition(0, offset),)
        topics = (delete_records.DeleteRecordsTopic(EXPIRING, wanted),)
        for host in self._hosts.all:
            if host.node and (log := host.node.logs.get((EXPIRING, 0))) and log.leads:
                async with kafka_connection(host.broker) as send:
                    response = await send(delete_records.DeleteRecordsRequest(topics, 800), 1)
                if not response.topics[0].partitions[0].error_code:
                    self._deleted = max(self._deleted, offset)

    def check(self, records):
        found = {offset: value for (_, offset), (_, _, value) in records.items()}
        if found and min(found) < self._deleted:
            raise CheckFailedError(f"records before {self._deleted} have returned: {list(found)}")
        for offset, value in self._acknowledged.items():
            if offset >= max(self._old_end, self._requested) and found.get(offset) != value:
                raise CheckFailedError(f"{EXPIRING} has lost offset {offset}: {list(found)}")


class TieredScenario(Scenario):
    """One run; see the module docstring."""

    nemesis = TieredNemesis

    def __init__(self, seed, duration_s=None, *, keep_trace=False):
        random = Random(f"tiered {seed}")
        shape = random_shape(random, duration_s or random.uniform(1.5, 3.0))
        shape = replace(
            shape,
            writers=tuple(
                replace(each, rate=5.0, retries=each.acks == "all") for each in shape.writers
            ),
            client_racks=shape.client_racks[:1],
            troubles=shape.troubles | _TROUBLES,
            sync_s_max=min(shape.sync_s_max, 0.05),
            session_ms=800,
            scrub_interval_ms=3000,
            transaction_timeout_ms=2000,
        )
        super().__init__(seed, shape=shape, keep_trace=keep_trace)
        self.second, self.workload = (
            (EXPIRING, Expiring()) if seed % 2 else (ORDERS, Transactions())
        )
        if seed % 4 == 1:
            self.workload = Deleting(self.hosts, partial(self._client, AsyncAdmin))
        self.topics = 2 + (self.second == ORDERS)  # with the coordinators' topic
        self.tier = TierChecker(self.hosts, (TOPIC, ORDERS))
        self._local_bytes = random.choice((0, 0, 5_000))
        self._work = Counter()
        self.hosts.bucket.answers_s = _LATENCY_S
        for host in self.hosts.all:
            host.flags |= {
                "default_replication_factor": shape.replication_factor,
                "retention_check_ms": 200,
                "tier_segment_bytes": _SEGMENT_BYTES,
                "tier_upload_interval_ms": 300,
                "tier_local_delay_ms": 100,
                "tier_delete_delay_ms": 500,
            }

    def run(self):
        with scaled_down():
            outcome = super().run()
        outcome.work = self._work
        return outcome

    def _client(self, kind, *arguments, **options):
        options |= {"random": Random(self.simulation.random.random()), "request_timeout_ms": 1500}
        return kind(self.hosts.bootstrap, *arguments, **options)

    async def _create_topic(self):
        await self.clients.create_topic(config={"local_retention_bytes": self._local_bytes})
        count, config = ORDER_PARTITIONS, TIERED
        if self.second == EXPIRING:
            count, config = 1, TIERED | self.workload.config
        async with self._client(AsyncAdmin) as admin:
            create = partial(admin.create_topic, self.second, if_not_exists=True)
            await retry_until_done(partial(create, partitions=count, config=config))
            await retry_until_done(partial(admin.start_tiering, URL))

    def _more_clients(self):
        return [self._write, self._replay, self._watch_tier]

    async def _watch_tier(self):
        while not self.clients.stopping:
            await asyncio.sleep(0.05)
            await self.tier.check()

    async def _write(self):
        """Write until the faults have ended, and then until a write succeeds."""
        random, now_ms = Random(self.simulation.random.random()), self.simulation.wall_clock_ms
        async with self._client(AsyncProducer, delivery_timeout_ms=4500, now_ms=now_ms) as producer:
            while not (await self.workload.write(producer, random) and self.clients.stopping):
                await asyncio.sleep(random.random() * (0.6 if self.second == ORDERS else 0.25))

    async def _replay(self):
        """Read from offset 0 repeatedly; no fault may look like deleted or corrupt records."""
        rack = self.shape.client_racks[0] or ""
        while not self.clients.stopping:
            await asyncio.sleep(0.7)
            reader, ends_s = Reader("replay"), self.simulation.loop.time() + 0.5
            try:
                async with self._client(
                    AsyncConsumer, TOPIC, start=0, client_rack=rack
                ) as consumer:
                    while self.simulation.loop.time() < ends_s:
                        for each in await consumer.poll(timeout=0.25):
                            name = name_of(each.value)
                            self.history.read(reader, each.partition, each.offset, name)
            except ClientError as error:
                if isinstance(error, OffsetOutOfRangeError) or "remote object" in str(error):
                    raise CheckFailedError(f"a replay has failed: {error}") from error
                self.simulation.trace("not replayed", type(error).__name__)

    # --- the end -------------------------------------------------------------------------------

    async def _compare_replicas(self):
        for host in self.hosts.all:
            for replica in self._replicas(host):
                self.tier.compare(replica.partition_id, self._image(host, replica))
        ends_s = self.simulation.loop.time() + SETTLE_S
        while problem := await self._unfinished_work():
            if self.simulation.loop.time() > ends_s:
                raise CheckFailedError(f"not finished after {SETTLE_S:g} s of health: {problem}")
            await asyncio.sleep(0.1)
        self.workload.check(await self.simulation.process("reader", CLIENTS).start(self._read))
        for host in self.hosts.all:
            service = host.broker.tiering.service
            self._work["segments uploaded"] += service.counters.uploaded_segments
            self._work["objects deleted"] += service.counters.deleted_objects
            self._work["remote bytes read"] += service.reader.read_bytes

    async def _unfinished_work(self):
        referenced = await self.tier.check()
        for host in self.hosts.all:
            if host.node is None:
                return f"broker {host.node_id} is down"
            for log in (each for each in host.node.logs.values() if each.settings.is_tiered):
                where = f"{log.topic}[{log.partition}] on broker {host.node_id}"
                first = next(host.node.store.headers(log, 0, log.next_offset), None)
                if first and log.size_bytes - first.length >= log.settings.local_retention_bytes:
                    return f"local retention has left {log.size_bytes} bytes of {where}"
                start_min = self.workload.start_min(log.next_offset) if log.topic == EXPIRING else 0
                if log.earliest_offset < start_min:
                    return f"total retention has stopped at {log.earliest_offset} in {where}"
        if self.simulation.counts["clock"]:
            return None  # objects from the future are kept
        stored = {each for each in self.hosts.bucket.objects if each.startswith("logs/")}
        return f"{min(stored - referenced)} is not deleted" if stored - referenced else None

    async def _read(self):
        async with self._client(AsyncAdmin) as admin, self._client(AsyncImporter) as importer:
            return await retry_until_done(partial(committed_records, admin, importer, self.second))
