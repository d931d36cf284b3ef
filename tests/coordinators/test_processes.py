"""Three worker processes share a topic of three brokers; one is killed, one paused, and so on."""

from __future__ import annotations

import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack
from typing import TYPE_CHECKING

from streambus_broker.demo.cluster import ClusterProcesses, local_addresses
from streambus_client import Admin, Consumer, Producer
from streambus_client.errors import ClientError
from streambus_protocol import COORDINATION_TOPIC, coordination_partition
from tests.support.slices import full_only
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

WAIT_S_MAX = 90.0
GROUP = "billing"
WORKER = """
import sys
from streambus_client import Consumer

with Consumer(sys.argv[1], "orders", group="billing", start="earliest") as consumer:
    for record in consumer:
        print(record.value.decode(), flush=True)
"""


class Worker:
    """A process that handles records: each is a line of its file."""

    def __init__(self, address: str, path: Path) -> None:
        self._path = path
        with path.open("wb") as handled:
            self.process = subprocess.Popen([sys.executable, "-c", WORKER, address], stdout=handled)

    def handled(self) -> list[int]:
        return [int(line) for line in self._path.read_bytes().split()]

    def close(self) -> None:
        self.process.send_signal(signal.SIGCONT)
        self.process.kill()
        self.process.wait()


@full_only  # CI kills workers and coordinators in the simulator
def test_workers_and_a_coordinator_die_and_every_record_is_handled(tmp_path: Path) -> None:
    cluster = ClusterProcesses(str(tmp_path), local_addresses(3), "orders")
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start()
        address = cluster.address
        admin = stack.enter_context(Admin(address))
        producer = stack.enter_context(Producer(address))
        admin.create_topic("orders", partitions=6, replication_factor=3)
        workers = [Worker(address, tmp_path / f"worker{number}") for number in range(3)]
        for worker in workers:
            stack.callback(worker.close)
        sent = 0

        def send(count: int) -> None:
            nonlocal sent
            for _ in range(count):
                producer.submit("orders", b"%d" % sent)
                sent += 1
            producer.flush()

        def handled() -> list[int]:
            return [number for worker in workers for number in worker.handled()]

        def everything_is_handled() -> bool:
            return set(handled()) == set(range(sent))

        def owners() -> set[str]:
            try:
                return {each.member_id for each in admin.describe_group(GROUP).partitions}
            except ClientError:
                return set()

        wait_until(lambda: len(owners()) == 3 and "" not in owners(), "all to join", WAIT_S_MAX)
        send(600)
        wait_until(everything_is_handled, "the first records", WAIT_S_MAX)
        assert len(handled()) == sent, "nothing went wrong, and records were handled twice"

        workers[0].process.kill()
        began = time.monotonic()
        send(300)
        wait_until(everything_is_handled, "those of a killed worker", WAIT_S_MAX)
        print(f"a killed worker's partitions are read on after {time.monotonic() - began:.1f} s")

        workers[1].process.send_signal(signal.SIGSTOP)
        send(300)
        wait_until(everything_is_handled, "those of a paused worker", WAIT_S_MAX)
        workers[1].process.send_signal(signal.SIGCONT)
        wait_until(lambda: len(owners()) == 2, "the paused worker's return", WAIT_S_MAX)

        before = owners()
        topic = admin.describe_topic(COORDINATION_TOPIC)
        leader = topic.partitions[coordination_partition(GROUP)].leader
        cluster.servers[leader].kill()
        began = time.monotonic()
        send(300)
        wait_until(everything_is_handled, "those after a coordinator's death", WAIT_S_MAX)
        print(f"a killed coordinator costs {time.monotonic() - began:.1f} s")
        assert owners() == before, "partitions moved because a coordinator died"
        wait_until(lambda: admin.describe_group(GROUP).lag <= 2, "the commits", WAIT_S_MAX)


def test_worker_pool_survives_a_rolling_restart(tmp_path: Path) -> None:
    cluster = ClusterProcesses(str(tmp_path), local_addresses(3), "orders")
    handled: list[int] = []
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start()
        with Admin(cluster.address) as admin:
            admin.create_topic("orders", partitions=6, replication_factor=3)
        consumer = stack.enter_context(
            Consumer(cluster.address, "orders", group=GROUP, start="earliest")
        )
        pool = threading.Thread(
            target=consumer.run, args=(lambda record: handled.append(int(record.value or b"")),),
            kwargs={"workers": 16},
        )  # fmt: skip
        pool.start()
        stack.callback(pool.join)
        stack.callback(consumer.stop)
        producer = stack.enter_context(Producer(cluster.address))
        sent, ending = [0], threading.Event()

        def write() -> None:
            while not ending.wait(0.01):
                producer.send("orders", b"%d" % sent[0])
                sent[0] += 1

        writer = threading.Thread(target=write)
        writer.start()
        stack.callback(writer.join)
        stack.callback(ending.set)
        for server in cluster.servers.values():
            server.stop()
            server.start()
            cluster.wait_in_sync()
        ending.set()
        writer.join()
        wait_until(lambda: len(set(handled)) >= sent[0], "every record", WAIT_S_MAX)
    assert set(handled) == set(range(sent[0]))
