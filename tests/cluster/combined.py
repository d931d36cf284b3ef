"""A simulated run with transactions, compaction, a link and a backup, under faults of disks.

It makes all checks of `scenario.Scenario`. At the end it also checks every transaction and the last
value of every key, and compares the link's copy and a restored backup with the cluster.
"""

import asyncio
import contextlib
import sys
from collections import Counter
from dataclasses import replace
from functools import partial
from random import Random

from streambus_broker.backup.plan import NEWEST_MS, NoRestorePointError
from streambus_broker.backup.repository import Repository
from streambus_broker.backup.topics import restore_cluster
from streambus_client import AsyncAdmin, AsyncImporter, AsyncProducer
from streambus_protocol import COORDINATION_PARTITIONS
from tests.cluster.calm import fault_free_shape
from tests.cluster.combined_nemesis import CombinedNemesis
from tests.cluster.hosts import Hosts
from tests.cluster.invariants_health import check_healed, check_outage
from tests.cluster.scenario import CLIENTS, SETTLE_S, Scenario, report
from tests.cluster.shape import combined
from tests.cluster.workloads import ORDER_PARTITIONS, ORDERS, TABLE, Table, Transactions, check_copy
from tests.links.sites import COMPACTED, LINK, committed_records
from tests.support.clients import TOPIC, retry_until_done
from tests.support.history import CheckFailedError, name_of
from tests.support.simulated_backups import URL, planned

_TOPICS = (TOPIC, ORDERS, TABLE)
_SINGLE = replace(
    fault_free_shape(voters=1), session_ms=10_000, lag_ms_max=10_000, scrub_interval_ms=600_000
)


@contextlib.contextmanager
def scaled_down():
    """Fit the number of coordinators, which is no setting, to a run of a few seconds."""
    _set_coordinator_count(2)
    try:
        yield
    finally:
        _set_coordinator_count(COORDINATION_PARTITIONS)  # also in modules imported meanwhile


def _set_coordinator_count(count):
    for name, module in list(sys.modules.items()):
        if name.startswith("streambus_") and "COORDINATION_PARTITIONS" in vars(module):
            module.COORDINATION_PARTITIONS = count


class CombinedScenario(Scenario):
    """One run; see the module docstring."""

    topics = len(_TOPICS) + 1  # with the coordinators' topic

    def __init__(self, seed, duration_s=None, *, keep_trace=False):
        super().__init__(
            seed, shape=combined(Random(f"shape {seed}"), duration_s), keep_trace=keep_trace
        )
        self.target = Hosts(self.simulation, _SINGLE, "10.1.0")
        self.transactions, self.table = Transactions(), Table()
        self._place = Repository(URL, self.hosts.bucket, None)
        self._work = Counter()
        self.hosts.bucket.answers_s = 0.01
        self.hosts.heard = partial(self._on_log_event, self.hosts.heard)
        for host in self.hosts.all:
            host.flags["default_replication_factor"] = self.shape.replication_factor
        for host in (*self.hosts.all, *self.target.all):
            host.flags |= {"retention_check_ms": 500, "backup_compaction_lag_ms": 1000}
            host.flags["backup_interval_ms"] = 500

    def run(self):
        with scaled_down():
            outcome = super().run()
        work = outcome.work = self._work
        work.update(f"transactions {each}" for each in self.transactions.outcomes.values())
        outcome.acknowledged += self.table.acknowledged
        outcome.acknowledged += ORDER_PARTITIONS * work["transactions committed"]
        return outcome

    def _on_log_event(self, watch, host, operation, event):
        self._work["compactions"] += event == "log compacted"
        watch(host, operation, event)

    async def _script(self):
        hosts, clients, shape = self.hosts, self.clients, self.shape
        process = self.simulation.process("clients", CLIENTS)
        nemesis = CombinedNemesis(
            self.target, self.simulation, hosts, shape, clients, process, self.watch
        )
        for cluster in (hosts, self.target):
            for host in cluster.all:
                cluster.start(host)
        watching = asyncio.create_task(self.watch.run())
        watching.add_done_callback(report)
        await self._wait_converged(0)
        await process.start(self._set_up)
        tasks = [
            process.start(clients.produce, 0, *shape.writers),
            process.start(self._consume, 0, *shape.client_racks),
            process.start(self._write, self.transactions, 0.6),
            process.start(self._write, self.table, 0.4),
        ]
        for task in tasks:
            task.add_done_callback(report)
        await nemesis.begin()
        await self._inject_faults(nemesis, process)
        await nemesis.heal()
        clients.stopping = True
        await asyncio.gather(*tasks)
        records = await process.start(self._verify)
        watching.cancel()
        for host in (*hosts.all, *self.target.all):
            host.process.kill()
        check_copy("the restored cluster", records, await process.start(self._restore))
        return self._names(records[TOPIC])

    async def _inject_faults(self, nemesis, process):
        course = self.simulation.seed % 8
        if course in (2, 6):
            await nemesis.lose_from_majority()
        await (nemesis.begin_lasting_faults() if course == 7 else nemesis.run())
        if course in (3, 7):
            await nemesis.hold()
            await process.start(self._check_outage)

    def _client(self, kind, hosts, timeout_ms=1500, **options):
        random = Random(self.simulation.random.random())
        return kind(hosts.bootstrap, random=random, request_timeout_ms=timeout_ms, **options)

    async def _set_up(self):
        async with (
            self._client(AsyncAdmin, self.hosts) as admin,
            self._client(AsyncAdmin, self.target) as target,
        ):
            create = partial(admin.create_topic, if_not_exists=True)
            for step in (
                partial(create, TOPIC, partitions=self.shape.partitions),
                partial(create, ORDERS, partitions=ORDER_PARTITIONS),
                partial(create, TABLE, config=COMPACTED),
                partial(admin.start_backup, URL),
                partial(target.create_link, LINK, self.hosts.bootstrap),
            ):
                await retry_until_done(step)

    def _producer(self, timeout_ms=1500):
        options = {"delivery_timeout_ms": 3 * timeout_ms, "now_ms": self.simulation.wall_clock_ms}
        return self._client(AsyncProducer, self.hosts, timeout_ms, **options)

    async def _check_outage(self):
        async with (
            self._client(AsyncAdmin, self.hosts) as admin,
            self._producer(10_000) as producer,  # a write waits for several slow syncs
            self._client(AsyncImporter, self.hosts, 5_000) as importer,
        ):
            denied = await check_outage(admin, producer, importer)
        self._work.update(["faults held", *(f"outages reported by {each}" for each in denied)])

    async def _write(self, workload, pause_s_max):
        """Write until the faults have ended, and then until a write succeeds."""
        random = Random(self.simulation.random.random())
        async with self._producer() as producer:
            while not (await workload.write(producer, random) and self.clients.stopping):
                await asyncio.sleep(pause_s_max * random.random())

    # --- the end -------------------------------------------------------------------------------

    def _convergence_problem(self, topics):
        if problem := super()._convergence_problem(topics):
            return problem
        ends, extents = {}, {}
        for host in self.hosts.all:
            for log in (each.stored.log for each in self._replicas(host)):
                if log.stable_offset < log.high_watermark:
                    return f"broker {host.node_id} has an open transaction in {log}"
                if ends.setdefault(log.partition_id, log.next_offset) != log.next_offset:
                    return f"the replicas of {log} end at different offsets"
                extent = log.compaction.extent
                if extents.setdefault(log.partition_id, extent) != extent:
                    return f"the replicas of {log} have different compaction marks"
        return None

    async def _verify(self):
        """Check the cluster and the link's copy, wait for the backup, and return all records."""
        await self._wait_converged(self.topics)
        await self._compare()
        ends = {
            replica.partition_id: replica.stored.log.next_offset
            for host in self.hosts.all for replica in self._replicas(host)
        }  # fmt: skip
        records = await self._read(self.hosts)
        self.history.check(self._names(records[TOPIC]))
        self.transactions.check(records[ORDERS])
        self.table.check(records[TABLE])
        for host in self.hosts.all:
            if log := host.node.logs.get((TABLE, 0)):
                self.table.check_end(records[TABLE], ends[log.partition_id])
        await self._eventually(self._check_backup, ends)
        await self._eventually(self._check_link, records)
        async with self._client(AsyncAdmin, self.hosts) as admin:
            is_redundant = self.shape.replication_factor > 2
            await self._eventually(partial(check_healed, admin, is_redundant=is_redundant))
        return records

    async def _eventually(self, check, *arguments):
        ends_s = self.simulation.loop.time() + SETTLE_S
        while self.simulation.loop.time() < ends_s:
            with contextlib.suppress(CheckFailedError, NoRestorePointError):
                return await check(*arguments)
            await asyncio.sleep(0.3)
        return await check(*arguments)

    async def _check_link(self, records):
        check_copy("the link's copy", records, await self._read(self.target))

    async def _check_backup(self, ends):
        parts = (await planned(self._place, NEWEST_MS)).parts
        saved = {number: part.end.end_offset for number, part in parts.items()}
        if any(saved.get(number, 0) < end for number, end in ends.items()):
            raise CheckFailedError(f"the backup ends at {saved}, the logs at {ends}")

    async def _restore(self):
        hosts = Hosts(self.simulation, _SINGLE, "10.2.0")
        (host,) = hosts.all
        hosts.start(host)
        plan = await planned(self._place, NEWEST_MS)
        async with (
            self._client(AsyncAdmin, hosts) as admin,
            self._client(AsyncImporter, hosts) as importer,
        ):
            await restore_cluster(self._place, plan, admin, importer, lambda _: None)
        records = await self._read(hosts)
        host.process.kill()
        return records

    async def _read(self, hosts):
        async with (
            self._client(AsyncAdmin, hosts) as admin,
            self._client(AsyncImporter, hosts) as importer,
        ):
            read = partial(committed_records, admin, importer)
            return {topic: await retry_until_done(partial(read, topic)) for topic in _TOPICS}

    def _names(self, records):
        logs = [[] for _ in range(self.shape.partitions)]
        for (partition, offset), (_, _, value) in records.items():
            if offset != len(logs[partition]):
                raise CheckFailedError(f"records before {partition}/{offset} are missing")
            logs[partition].append(name_of(value))
        return logs
