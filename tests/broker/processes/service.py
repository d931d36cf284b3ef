"""A real ``streambus serve --processes``, and a load whose acknowledgements are checked."""

import contextlib
import itertools
import json
import os
import signal
import threading
import urllib.error
import urllib.request
from collections import Counter
from pathlib import Path

from streambus_broker.demo.cluster import local_addresses
from streambus_broker.demo.server import ServerProcess
from streambus_client import Consumer, Producer
from tests.support.slices import sliced
from tests.support.waiting import wait_until

PARTITIONS = 12


class Service:
    def __init__(self, folder):
        self.folder, self.data = folder, folder / "data"
        self.address, self.http = local_addresses(2, consecutive=4)
        self.server = self.tls = None
        self.prefix = ()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.server is not None:
            self.kill()

    def launch(self, *flags):
        flags = ["--http", self.http, *map(str, flags)]
        self.server = ServerProcess(str(self.folder), self.address, flags, self.prefix)
        self.server.launch()

    def start(self, *flags):
        self.launch(*flags)
        self.server.wait_listening()

    def stop(self):
        self.server.request_stop()
        code = self.server.wait_for_exit(120)
        self.server.stop()
        return code

    def kill(self):
        """Kill only the supervisor, and wait until its processes have followed."""
        self.server.kill()
        wait_until(lambda: not any(map(_is_running, self.pids().values())), "no orphans", 60)

    def signal(self, index, number):
        os.kill(self.pids()[index], number)

    def crash(self, index):
        os.kill(pid := self.pids()[index], signal.SIGKILL)
        wait_until(lambda: not _is_running(pid), "its end", 60)

    def log(self):
        return list(map(json.loads, (self.folder / "broker.log").read_text().split("\n")[:-1]))

    def pids(self):
        return {each["process"]: each["pid"] for each in self.log() if "pid" in each}

    def get(self, path):
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=self.tls)
        )
        try:
            url = f"{'https' if self.tls else 'http'}://{self.http}{path}"
            with opener.open(url, timeout=60) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()
        except OSError as error:
            return 0, str(error)

    def wait_settled(self, count):
        def is_settled():
            self.server.check()
            try:
                stored = json.loads((self.data / "processes/layout.json").read_text())
            except FileNotFoundError:
                stored = {"processes": 1, "is_reached": True}
            is_reached = stored["processes"] == count and stored["is_reached"]
            return is_reached and self.get("/health/started")[0] == 200

        wait_until(is_settled, f"{count} processes", pause_s=0.2)


def _is_running(pid):
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        status = Path(f"/proc/{pid}/status").read_text()
        return "(zombie)" not in status or "Threads:\t1\n" not in status
    return False


def replica_counts(admin):
    return Counter(n for each in admin.describe_topic("t").partitions for n in each.replicas)


def create_topic(admin, brokers):
    """Create ``t`` on all brokers. A late or briefly fenced broker would get no partition."""

    def alive():
        return {e.node_id: e.epoch for e in admin.describe_cluster().members if e.state == "alive"}

    def is_on_all():
        if len(before := alive()) < brokers:
            return False
        admin.create_topic("t", partitions=PARTITIONS)
        if len(replica_counts(admin)) == brokers:
            return True
        assert alive() != before, "the placement left out a live broker"
        admin.delete_topic("t")
        return False

    wait_until(is_on_all, f"replicas on {brokers} brokers", pause_s=0.2)


@contextlib.contextmanager
def checked_load(address, **options):
    """Write to every partition of ``t``, and finally find each record once, in order.

    Yields a function that waits until every partition has acknowledged a further record.
    """
    acknowledged, stop = [], threading.Event()

    def write():
        with Producer(address, delivery_timeout_ms=300_000, **options) as producer:
            for number in itertools.count():
                value = b"%d" % number
                for each in [producer.submit("t", value, partition=n) for n in range(PARTITIONS)]:
                    each.result()
                acknowledged.append(value)
                if stop.wait(sliced(ci=0.1, full=0.02)):
                    return

    def advance():
        count = len(acknowledged)
        wait_until(lambda: len(acknowledged) > count + 1, "acknowledgements")

    thread = threading.Thread(target=write, daemon=True)
    thread.start()
    try:
        advance()
        yield advance
        advance()
    finally:
        stop.set()
    thread.join(180)
    assert (
        read_all(address, PARTITIONS * len(acknowledged), **options) == [acknowledged] * PARTITIONS
    )


def read_all(address, count, **options):
    found = [[] for _ in range(PARTITIONS)]
    with Consumer(address, "t", start="earliest", **options) as consumer:

        def has_all():
            for record in consumer.poll():
                found[record.partition].append(record.value)
            return sum(map(len, found)) >= count

        wait_until(has_all, f"{count} records")
    return found
