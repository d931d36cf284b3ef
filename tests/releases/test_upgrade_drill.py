"""An upgrade from 0.8.0, a rollback and a final upgrade, with tiering, processes and connectors.

As in the guide, the installation is replaced while the brokers run, and `cluster restart` follows.
"""

import json
import os
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from streambus_broker import __version__
from streambus_broker.controller.commands import LEVEL_MAX
from streambus_broker.demo.cluster import local_addresses
from streambus_client import QueueConsumer
from tests.cluster.background_load import TOPIC, Loads
from tests.connect.endpoint import Endpoint
from tests.releases import archive, positions, samples
from tests.releases.positions import sql
from tests.remote.support import SETTINGS, TIERED
from tests.support.postgres import Postgres
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.skipif(not os.environ.get("STREAMBUS_TEST_DRILLS"), reason="hatch run drills"),
    pytest.mark.timeout(1200),
]
FORMER, FORMER_COMMIT, FORMER_LEVEL = "0.8.0", "d3b8c102", 7
PARTITIONS, BATCH = 4, 5
CONNECTORS = """
[sources]
shop = { type = "postgres", url = "${URL}", tables = ["public.orders"] }
tail = { type = "tail", paths = ["numbers.log"], topic = "numbers" }

[sinks]
sql = { type = "sql", topics = ["shop.public.*"], url = "${URL}", table = "replica", mode = "cdc" }
http = { type = "http", topics = ["numbers"], url = "${HOOK_URL}" }
files = { type = "files", topics = ["numbers"], path = "files", flush_ms = 100 }
delta = { type = "delta", topics = ["numbers"], path = "delta/{topic}", flush_ms = 100 }
"""


class Deployment:
    """Hosts of two processes with tiered topics, a queue, and the connectors' systems."""

    def __init__(self, folder, host_count, environments, url, hook):
        self.folder, self.environments, self.url, self.hook = folder, environments, url, hook
        self.numbers, self.finished = [], []
        self.installation = folder / "installation"
        self.installation.symlink_to(environments[FORMER])
        flags = [f"--{key.replace('_', '-')}={value}" for key, value in SETTINGS.items()]
        addresses, python = local_addresses(host_count, 2), self.installation / "bin/python"
        self.brokers = samples.Brokers(folder, addresses, "--processes=2", *flags, python=python)
        self.brokers.process_count = 2 * host_count

    def start(self):
        (self.folder / "connect.toml").write_text(CONNECTORS)
        (self.folder / "store").mkdir()
        for table in ("orders", "replica"):
            sql(self.url, f"create table {table} (id int primary key, v text)")
        with self.brokers.start().admin() as admin:
            admin.start_tiering(str(self.folder / "store"))
            for topic, count in ((TOPIC, PARTITIONS), ("numbers", 1), ("shop.public.orders", 2)):
                admin.create_topic(topic, partitions=count, config=TIERED)
            admin.create_queue("jobs", "numbers", order="key", start="earliest")

    def restart_brokers(self, release):
        (link := self.folder / "link").symlink_to(self.environments[release])
        link.replace(self.installation)
        self.brokers.output("cluster", "restart")
        wait_until(self.brokers.is_in_sync, "all processes are ready", 120, pause_s=0.5)
        with self.brokers.admin() as admin:
            assert {each.release for each in admin.health()} == {release}
        assert self.level() == FORMER_LEVEL
        self.write()
        self.check()

    def level(self):
        return json.loads(self.brokers.output("cluster", "upgrade", "-o", "json"))["level"]

    @contextmanager
    def connectors(self, release):
        """Run a release's connectors, which begin with a backlog."""
        self.write()
        python = self.environments[release] / "bin/python"
        variables = {"URL": self.url, "HOOK_URL": self.hook.url}
        with positions.connectors(python, self.brokers, "connect.toml", **variables):
            self.check()
            yield

    def write(self):
        new = range(len(self.numbers), len(self.numbers) + BATCH)
        self.numbers += new
        positions.insert(self.url, "orders", new.start, new.stop)
        with (self.folder / "numbers.log").open("a") as file:
            file.writelines(f'{{"n": {each}}}\n' for each in new)

    def copies(self):
        return samples.read_sinks(self.folder) | {
            "sql": [each for (each,) in sql(self.url, "select id from replica order by id")],
            "http": sorted({json.loads(x)["n"] for x in self.hook.accepted()}),  # at least once
        }

    def check(self):
        """Every sink, the queue and the store must have each number once."""
        wait_until(
            lambda: all(len(each) >= len(self.numbers) for each in self.copies().values()),
            "the sinks have all numbers", 180, pause_s=0.5,
        )  # fmt: skip
        assert self.copies() == dict.fromkeys(("files", "delta", "sql", "http"), self.numbers)
        with self.brokers.admin() as admin:
            wait_until(
                lambda: not any(
                    x.local_bytes for x in admin.describe_tiering().partitions if x.topic != TOPIC
                ),
                "the connectors' records are only in the store", 180, pause_s=0.5,
            )  # fmt: skip
        changes = samples.records_of(self.brokers, "shop.public.orders")
        assert sorted(json.loads(each[4])["after"]["id"] for each in changes) == self.numbers
        with QueueConsumer(self.brokers.address, "numbers", group="jobs") as queue:
            for _ in range(BATCH):
                self.finished.append(json.loads((job := next(queue)).value)["n"])
                queue.done(job)
            queue.commit()
        assert sorted(self.finished) == self.numbers


@pytest.fixture(scope="module")
def environments(tmp_path_factory):
    libraries = "deltalake", "obstore", "protobuf", "psycopg[binary]", "pyarrow", "urllib3"
    python = archive.installed(FORMER_COMMIT, tmp_path_factory.mktemp("former"), *libraries)
    return {FORMER: python.parents[1], __version__: Path(sys.prefix)}


@pytest.fixture(params=[1, 3], ids=["one-host", "three-hosts"])
def site(request, environments, tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)
    with Postgres() as server, Endpoint() as hook:
        site = Deployment(tmp_path, request.param, environments, server.url(), hook)
        with site.brokers:
            site.start()
            yield site


def test_upgrade_and_rollback_lose_and_repeat_nothing(site):
    with Loads(site.brokers.address, PARTITIONS, pause_s=0.5) as loads:
        with site.connectors(FORMER):
            site.restart_brokers(__version__)
        with site.connectors(__version__):
            site.restart_brokers(FORMER)
        with site.connectors(FORMER):
            site.restart_brokers(__version__)
        site.brokers.output("cluster", "upgrade", "--finalize", "--yes")
        with site.connectors(__version__):
            assert site.level() == LEVEL_MAX
            site.brokers.output("connect", "verify", site.folder / "connect.toml", URL=site.url)
    loads.check()
    for command in ("tier verify", "tier status", "cluster check"):
        site.brokers.output(*command.split())
