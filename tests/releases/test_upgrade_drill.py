"""An upgrade, a rollback and a final upgrade under load, with tiering, processes and connectors.

As in the guide, the installation is replaced while the brokers run, and `cluster restart` follows.
"""

import json
import os
import sys
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest

from streambus_broker import __version__
from streambus_broker.controller.commands import LEVEL_MAX
from streambus_broker.demo.cluster import local_addresses
from streambus_client import QueueConsumer, Security
from tests.cluster.background_load import TOPIC, Loads
from tests.connect.endpoint import Endpoint
from tests.releases import archive, positions, samples
from tests.releases.archive import BEFORE_LAST, LAST
from tests.releases.positions import sql
from tests.remote.support import SETTINGS, TIERED
from tests.support.postgres import Postgres
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.skipif(not os.environ.get("STREAMBUS_TEST_DRILLS"), reason="hatch run drills"),
    pytest.mark.timeout(1200),
]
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

    def __init__(self, folder, host_count, former, environment, url, hook):
        self.folder, self.file, self.url, self.hook = folder, folder / "connect.toml", url, hook
        self.former, self.former_level = former["version"], former["levels"][-1]
        self.environments = {self.former: environment, __version__: Path(sys.prefix)}
        self.numbers, self.finished = [], []
        self.variables = {"URL": url, "HOOK_URL": hook.url}  # of the connectors
        self.installation = folder / "installation"
        self.installation.symlink_to(environment)
        flags = [f"--{key.replace('_', '-')}={value}" for key, value in SETTINGS.items()]
        flags.append("--broker-timeout-ms=15000")  # no broker fails here, but the machine is busy
        addresses, python = local_addresses(host_count, 2), self.installation / "bin/python"
        self.brokers = samples.Brokers(folder, addresses, "--processes=2", *flags, python=python)
        self.brokers.process_count = 2 * host_count

    def secure(self):
        """Give each host its certificate; return the administrator's profile."""
        first, profile = self.folder / "1", str(self.folder / "admin")
        hosts = [f"{number}@{each}" for number, each in enumerate(self.brokers.addresses, 1)]
        options = "--data-dir", first, "--profile", profile, "--brokers", ",".join(hosts)
        self.brokers.output("security", "init", *options)
        for number in range(2, len(hosts) + 1):
            os.renames(first / f"security/broker-{number}", self.folder / f"{number}/security")
        self.brokers.security = {"security": Security.from_profile(profile)}
        return profile

    def add_connector_user(self, admin):
        """The user has only the grants that 0.9.0 needed, and none on the private topics."""
        self.variables["STREAMBUS_PROFILE"] = profile = str(self.folder / "pipeline")
        self.brokers.output("user", "add", "pipeline", "--profile", profile)
        internal = "_connect.status", "_connect.snapshots", "_connect.checkpoints.*"
        grants = [f"{x} {y}" for x in ("read", "write") for y in (*internal, "numbers", "shop.*")]
        grants += ["read group:connect-*", *(f"manage {each}" for each in internal)]
        admin.alter_grants("pipeline", add=grants)

    def start(self):
        self.file.write_text(CONNECTORS)
        (self.folder / "store").mkdir()
        for table in ("orders", "replica"):
            sql(self.url, f"create table {table} (id int primary key, v text)")
        with self.brokers.start().admin() as admin:
            admin.start_tiering(str(self.folder / "store"))
            for topic, count in ((TOPIC, PARTITIONS), ("numbers", 1), ("shop.public.orders", 2)):
                admin.create_topic(topic, partitions=count, config=TIERED)
            admin.create_queue("jobs", "numbers", order="key", start="earliest")
            if self.brokers.security:
                self.add_connector_user(admin)

    def restart_brokers(self, release):
        (link := self.folder / "link").symlink_to(self.environments[release])
        link.replace(self.installation)
        self.brokers.output("cluster", "restart")
        wait_until(self.brokers.is_in_sync, "all processes are ready", 120, pause_s=0.5)
        with self.brokers.admin() as admin:
            assert {each.release for each in admin.health()} == {release}
        assert self.level() == self.former_level
        self.write()
        self.check()

    def level(self):
        return json.loads(self.brokers.output("cluster", "upgrade", "-o", "json"))["level"]

    @contextmanager
    def connectors(self, release):
        """Run a release's connectors, which begin with a backlog."""
        self.write()
        python = self.environments[release] / "bin/python"
        with positions.connectors(python, self.brokers, self.file, **self.variables):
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
        address, security = self.brokers.address, self.brokers.security
        with QueueConsumer(address, "numbers", group="jobs", **security) as queue:
            for _ in range(BATCH):
                self.finished.append(json.loads((job := next(queue)).value)["n"])
                queue.done(job)
            queue.commit()
        assert sorted(self.finished) == self.numbers


@pytest.fixture(scope="module")
def environment_of(tmp_path_factory):
    libraries = "deltalake", "obstore", "protobuf", "psycopg[binary]", "pyarrow", "urllib3"

    @cache
    def install(commit):
        return archive.installed(commit, tmp_path_factory.mktemp("former"), *libraries).parents[1]

    return install


@pytest.fixture(
    params=[(BEFORE_LAST, 1, False), (BEFORE_LAST, 3, False), (LAST, 3, True)],
    ids=["one-host", "three-hosts", "secured"],
)
def site(request, environment_of, tmp_path, monkeypatch):
    former, host_count, is_secured = request.param
    monkeypatch.delenv("PYTHONPATH", raising=False)
    environment = environment_of(former["commit"])
    with Postgres() as server, Endpoint() as hook:
        site = Deployment(tmp_path, host_count, former, environment, server.url(), hook)
        if is_secured:
            monkeypatch.setenv("STREAMBUS_PROFILE", site.secure())
        with site.brokers:
            site.start()
            yield site


def test_upgrade_and_rollback_lose_and_repeat_nothing(site):
    with Loads(site.brokers.address, PARTITIONS, pause_s=0.5, **site.brokers.security) as loads:
        with site.connectors(site.former):
            site.restart_brokers(__version__)
        with site.connectors(__version__):
            site.restart_brokers(site.former)
        with site.connectors(site.former):
            site.restart_brokers(__version__)
        site.brokers.output("cluster", "upgrade", "--finalize", "--yes")
        with site.connectors(__version__):
            assert site.level() == LEVEL_MAX
            site.brokers.output("connect", "verify", site.file, URL=site.url)
    loads.check()
    for command in ("tier verify", "tier status", "cluster check"):
        site.brokers.output(*command.split())
