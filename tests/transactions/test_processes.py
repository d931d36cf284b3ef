"""Three worker processes bill the lines of a log, on three brokers: one worker dies, one sleeps."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from random import Random
from typing import TYPE_CHECKING

from streambus_broker.demo.cluster import ClusterProcesses, local_addresses
from streambus_client import Admin, Consumer, Producer
from streambus_client.errors import ClientError
from streambus_protocol import COORDINATION_TOPIC, coordination_partition
from tests.support.slices import full_only
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

WAIT_S_MAX = 120.0
GROUP = "workers"
WORKER = """
import sys
from streambus_client import Consumer, Producer

with Producer(sys.argv[1]) as producer, Consumer(
    sys.argv[1], "lines", group="workers", start="earliest"
) as consumer:
    while True:
        with producer.transaction(consumer) as transaction:
            for record in consumer.poll(max_records=50, timeout=0.5):
                transaction.send("results", record.value.upper(), key=record.key)
"""


def log_lines(count: int, first: int) -> list[bytes]:
    """Lines as a web server writes them; each has a number of its own."""
    rng = Random(first)
    return [
        b'10.0.%d.%d - - [17/Dec/2026:21:%02d:%02d +0000] "GET /orders/%d HTTP/1.1" %d %d'
        % (rng.randrange(256), rng.randrange(256), rng.randrange(60), rng.randrange(60),
           first + place, rng.choice((200, 200, 404, 500)), rng.randrange(90_000))
        for place in range(count)
    ]  # fmt: skip


@full_only  # CI kills workers and coordinators in the simulator
def test_each_line_has_one_result_though_workers_and_a_coordinator_die(tmp_path: Path) -> None:
    cluster = ClusterProcesses(str(tmp_path), local_addresses(3), "lines")
    sent: list[bytes] = []
    results: Counter[bytes] = Counter()
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start()
        admin = stack.enter_context(Admin(cluster.address))
        for topic in ("lines", "results"):
            admin.create_topic(topic, partitions=6, replication_factor=3)
        producer = stack.enter_context(Producer(cluster.address))
        reader = stack.enter_context(Consumer(cluster.address, "results", start="earliest"))
        workers = []
        for _ in range(3):
            command = [sys.executable, "-c", WORKER, cluster.address]
            workers.append(subprocess.Popen(command))
            stack.callback(workers[-1].wait)
            stack.callback(workers[-1].kill)

        def send(count: int) -> None:
            for line in log_lines(count, len(sent)):
                producer.submit("lines", line, key=line[:9])
                sent.append(line)
            producer.flush()

        def all_have_results() -> bool:
            results.update(record.value or b"" for record in reader.poll(timeout=0.2))
            return len(results) >= len(sent)

        def owners() -> set[str]:
            try:
                return {each.member_id for each in admin.describe_group(GROUP).partitions}
            except ClientError:
                return set()

        wait_until(lambda: len(owners()) == 3 and "" not in owners(), "all to join", WAIT_S_MAX)
        send(500)
        workers[0].kill()  # in the middle of it
        send(500)
        wait_until(all_have_results, "results of a killed worker's lines", WAIT_S_MAX)

        workers[1].send_signal(signal.SIGSTOP)
        stack.callback(workers[1].send_signal, signal.SIGCONT)
        send(500)
        wait_until(all_have_results, "results of a paused worker's lines", WAIT_S_MAX)
        workers[1].send_signal(signal.SIGCONT)
        wait_until(lambda: len(owners()) == 2, "the paused worker's return", WAIT_S_MAX)

        coordination = admin.describe_topic(COORDINATION_TOPIC)
        leader = coordination.partitions[coordination_partition(GROUP)].leader
        send(250)
        cluster.servers[leader].kill()
        send(250)
        wait_until(all_have_results, "results after a coordinator's death", WAIT_S_MAX)
        results.update(record.value or b"" for record in reader.poll(timeout=2.0))
        wait_until(lambda: not admin.list_transactions(), "all transactions to end", WAIT_S_MAX)
    assert results == Counter(line.upper() for line in sent)
