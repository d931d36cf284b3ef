"""Three brokers get five times the load that they sustain, and nothing looks like a failure.

The overload lasts ten minutes, or ``STREAMBUS_TEST_OVERLOAD_S`` seconds. It then continues while
the controller is killed and restarted. All brokers have the default timeouts.
"""

import os
import statistics
import threading
import time
import urllib.request
from contextlib import ExitStack

import pytest

from streambus_broker.demo.server import ServerProcess
from streambus_client import Admin, Producer
from streambus_protocol import COORDINATION_TOPIC
from tests.cluster import overload_clients as clients
from tests.cluster.overload_clients import BUSY, CONTEXT, GROUPS, PARTITIONS, QUIET
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

DURATION_S = float(os.environ.get("STREAMBUS_TEST_OVERLOAD_S", "600"))
FACTOR = 5
UNLIMITED = 1e9
STEADY_METRICS = ("raft_term", "raft_applied_index", "lease_lapses_total")
"""Each change of a leader or an in-sync set is a metadata entry, and advances the applied index."""


class Drill:
    """The brokers, their clients, and a thread that offers records at `rates`."""

    def __init__(self, stack, folder):
        addresses = [f"127.0.0.1:{port}" for port in free_ports(6)]
        self.brokers, self.http = ",".join(addresses[:3]), dict(enumerate(addresses[3:], 1))
        voters = ",".join(f"{n}@{each}" for n, each in enumerate(addresses[:3], 1))
        self.servers = {}
        for n, http in self.http.items():
            flags = ("--node-id", str(n), "--voters", voters, "--http", http)
            self.servers[n] = ServerProcess(str(folder / str(n)), addresses[n - 1], flags)
            stack.callback(self.servers[n].stop)
            self.servers[n].launch()
        for server in self.servers.values():
            server.wait_listening()
        self.admin = stack.enter_context(Admin(self.brokers))
        self.quiet = stack.enter_context(Producer(self.brokers))
        self.loads, self.rates = [clients.Load(), clients.Load()], [0, 0]
        self.groups = {name: clients.Members() for name in GROUPS}
        self.deliveries = CONTEXT.RawValue("q")
        self.processes = []
        self._create_topics()
        self._start_clients(stack)

    def _create_topics(self):
        admin = self.admin
        wait_until(lambda: len(admin.describe_cluster().members) == 3, "all brokers", 60)
        for topic, count in {BUSY: PARTITIONS, QUIET: 3, "jobs": 1}.items():
            config = {"retention_bytes": 30_000_000}
            admin.create_topic(topic, partitions=count, replication_factor=3, config=config)
        admin.create_queue("q", "jobs", lock_duration_ms=5_000)
        self.quiet.send("jobs", b"endless")

    def _start_clients(self, stack):
        for target, *arguments in (
            (clients.produce_with_kafka, self.loads[0]),
            (clients.produce_natively, self.loads[1]),
            (clients.consume_with_kafka, self.groups),
            (clients.consume_natively, self.groups["native"], self.deliveries),
        ):
            process = CONTEXT.Process(target=target, args=(self.brokers, *arguments))
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            self.processes.append(process)
        ended = threading.Event()
        offering = threading.Thread(target=self._offer, args=(ended,))
        offering.start()
        stack.callback(offering.join)
        stack.callback(ended.set)

    def _offer(self, ended):
        last_s, rates = time.monotonic(), self.rates
        while not ended.wait(0.05):
            now_s, before, rates = time.monotonic(), rates, self.rates
            for load, rate in zip(self.loads, rates, strict=True):
                due = load.offered if rates is before else load.sent  # a new rate drops the arrears
                load.offered.value = due.value + int(rate * (now_s - last_s))
            last_s = now_s

    def wait(self, holds, what, limit_s):
        """Wait for a condition, and return the seconds that it took."""
        began_s = time.monotonic()
        wait_until(lambda: self.check_clients() or holds(), what, limit_s, pause_s=0.2)
        return time.monotonic() - began_s

    def check_clients(self):
        assert all(each.is_alive() for each in self.processes)
        assert not any(each.failed.value for each in self.loads)

    def partitions(self, topics=(BUSY, QUIET, COORDINATION_TOPIC)):
        return [each for topic in topics for each in self.admin.describe_topic(topic).partitions]

    def is_in_sync(self):
        return all(len(each.in_sync) == 3 for each in self.partitions())

    def stability(self):
        """Counters that an election, a lost lease or lock, or a rebalance would change."""
        found = {name: each.changes.value for name, each in self.groups.items()}
        for node_id, address in self.http.items():
            with urllib.request.urlopen(f"http://{address}/metrics", timeout=30) as response:
                values = dict(line.rsplit(" ", 1) for line in response.read().decode().splitlines())
            found |= {(node_id, name): values[f"streambus_{name}"] for name in STEADY_METRICS}
        return found | {"deliveries": self.deliveries.value}

    def measure(self, duration_s):
        """Return the quiet producer's sorted latencies, and the rate of each load."""
        began_s, before = time.monotonic(), [each.acknowledged.value for each in self.loads]
        latencies_s = []
        while (now_s := time.monotonic()) < began_s + duration_s:
            self.quiet.send(QUIET, b"quiet", partition=len(latencies_s) % 3)
            latencies_s.append(time.monotonic() - now_s)
            self.check_clients()
            time.sleep(0.02)
        after = [each.acknowledged.value for each in self.loads]
        rates = [round((b - a) / (now_s - began_s)) for a, b in zip(before, after, strict=True)]
        return sorted(latencies_s), rates

    def median_s(self):
        return statistics.median(self.measure(1.0)[0])

    def are_consumers_idle(self):
        """Lag would not show this: a consumer that retention has passed commits nothing more."""
        before = [each.read.value for each in self.groups.values()]
        time.sleep(1)
        return before == [each.read.value for each in self.groups.values()]


def overload(drill):
    before = drill.stability()
    drill.rates = [UNLIMITED] * 2
    drill.measure(DURATION_S / 10)  # the rate rises while the clients' batches grow
    _, sustained = drill.measure(min(20, max(4, DURATION_S / 4)))
    drill.rates = [FACTOR * each for each in sustained]
    latencies_s, accepted = drill.measure(DURATION_S)
    p50, p99 = (latencies_s[len(latencies_s) * each // 100] for each in (50, 99))
    print(f"records/s from Kafka and native clients: offered {drill.rates}, accepted {accepted}")
    print(f"quiet producer: p50 {p50:.3f} s, p99 {p99:.3f} s")
    assert drill.stability() == before
    assert sum(sustained) / 3 < sum(accepted) < sum(drill.rates) / 2
    assert all(accepted)
    assert all(each.read.value for each in drill.groups.values())


def kill_and_restart(drill):
    victim = drill.admin.describe_cluster().controller
    led = next(n for n, each in enumerate(drill.partitions([QUIET])) if each.leader == victim)
    killed_s = time.monotonic()
    drill.servers[victim].kill()
    drill.quiet.send(QUIET, b"to the successor", partition=led)
    replaced_s = time.monotonic() - killed_s
    print(f"a new leader acknowledged a record {replaced_s:.2f} s after the kill")
    assert replaced_s < 3
    assert {each.leader for each in drill.partitions()} == drill.servers.keys() - {victim}
    drill.servers[victim].start()
    print(f"in sync {drill.wait(drill.is_in_sync, 'the catch-up', 180):.1f} s after the restart")


@pytest.mark.timeout(2 * DURATION_S + 600)
@pytest.mark.skipif(not os.environ.get("STREAMBUS_TEST_DRILLS"), reason="minutes: hatch run drills")
def test_overload_does_not_look_like_a_failure(tmp_path):
    with ExitStack() as stack:
        drill = Drill(stack, tmp_path)
        drill.wait(
            lambda: all(e.is_balanced() for e in drill.groups.values()), "balanced groups", 60
        )
        drill.wait(lambda: drill.deliveries.value and drill.is_in_sync(), "the job", 60)
        normal_s = drill.median_s()

        overload(drill)
        kill_and_restart(drill)

        drill.rates = [0, 0]
        drill.wait(lambda: all(each.is_drained() for each in drill.loads), "the backlog", 120)
        drill.wait(drill.are_consumers_idle, "the consumers' backlog", 120)
        took_s = drill.wait(lambda: drill.median_s() < 2 * normal_s + 0.002, "normal latency", 10)
        print(f"latency was back near {normal_s * 1000:.1f} ms {took_s:.1f} s after the backlog")
