"""Kafka Connect, with the configuration of docs/kafka/connectors.md."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from tests.kafka.conftest import EXAMPLES, JAVA_LOGIN, ON_REQUEST, WAIT_S_MAX, Site, java
from tests.support.kafka import running_kafka
from tests.support.ports import free_ports
from tests.support.teams import migration_grants

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = ON_REQUEST
CONNECTORS = ("source", "sink")
PREFIXES = ("connect", "output")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(stack, tmp_path, 3, prefixes=PREFIXES)


@pytest.fixture
def single(tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(stack, tmp_path, 1, prefixes=PREFIXES)


class Worker:
    """A worker in distributed mode, and its REST API."""

    def __init__(self, site: Site, brokers: str) -> None:
        self._site = site
        [self._port] = free_ports(1)
        text = (EXAMPLES / "connect" / "worker.properties").read_text()
        text = text.replace(":8083", f":{self._port}").replace("127.0.0.1:9092", brokers)
        for client in ("", "producer.", "consumer.", "admin.") if brokers == site.kafka else ():
            text += "".join(f"{client}{name}={value}\n" for name, value in JAVA_LOGIN.items())
        (site.folder / "worker.properties").write_text(text)
        main = "org.apache.kafka.connect.cli.ConnectDistributed"
        self.program = site.start(*java("connect"), main, "worker.properties")

    def ask(self, method: str, path: str, body: Any = None) -> Any:
        """Repeat a request until it succeeds: a worker refuses while it starts or rebalances."""
        answers = []

        def succeeds() -> bool:
            connection = HTTPConnection("127.0.0.1", self._port, WAIT_S_MAX)
            with closing(connection), suppress(ConnectionError):
                sent = None if body is None else json.dumps(body)
                connection.request(method, path, sent, {"Content-Type": "application/json"})
                response = connection.getresponse()
                answers.append(response.read())
                return response.status < HTTPStatus.MULTIPLE_CHOICES
            return False

        self._site.wait(succeeds, f"{method} {path}")
        return json.loads(answers[-1] or b"null")

    def create(self, name: str, state: str = "RUNNING") -> None:
        """Create one of the example's connectors."""
        connector = json.loads((EXAMPLES / "connect" / f"{name}.json").read_text())
        self.ask("POST", "/connectors", connector | {"initial_state": state})

    def stop(self, name: str) -> Any:
        """Stop a connector, and return its final offsets."""
        self.ask("PUT", f"/connectors/{name}/stop")
        self._site.wait(lambda: not self.ask("GET", f"/connectors/{name}/status")["tasks"], "stop")
        return self.ask("GET", f"/connectors/{name}/offsets")


def migrate(*arguments: str) -> None:
    subprocess.run([Path(sys.executable).with_name("streambus"), "migrate", *arguments], check=True)


def write_lines(site: Site) -> None:
    with (site.folder / "input.txt").open("a") as file:
        file.writelines(f"{value}\n" for value in site.next_values())


def wait_for_sink(site: Site) -> list[str]:
    path = site.folder / "output.txt"
    site.wait(lambda: path.exists() and set(path.read_text().split()) == set(site.fed), "the sink")
    return path.read_text().split()


def test_source_is_exactly_once_while_brokers_and_the_worker_die(cluster: Site) -> None:
    def flow() -> None:
        cluster.feed_until_caught_up(lambda: write_lines(cluster))

    write_lines(cluster)
    worker = Worker(cluster, cluster.kafka)
    for name in CONNECTORS:
        worker.create(name)
    cluster.kill_each_broker(flow)
    flow()
    worker.program.kill()
    worker = Worker(cluster, cluster.kafka)  # it lists nothing until it has read its config topic
    cluster.wait(lambda: set(worker.ask("GET", "/connectors")) == set(CONNECTORS), "the connectors")
    flow()
    cluster.expect(cluster.fed)
    wait_for_sink(cluster)


def test_connectors_move_from_kafka_with_their_offsets(single: Site) -> None:
    java()  # skips where there is no Kafka
    write_lines(single)
    with running_kafka(single.folder) as kafka:
        old = Worker(single, kafka)
        for name in CONNECTORS:
            old.create(name)
        wait_for_sink(single)
        offsets = {name: old.stop(name) for name in CONNECTORS}
        old.program.kill()
        single.admin.delete_topic("output")
        single.admin.alter_grants("role:moving", add=migration_grants([], []))
        single.admin.alter_grants("team", add=["role:moving"])
        plan = str(single.folder / "plan.toml")
        migrate(
            "plan", "--from", kafka, "-b", *single.native, "--topic", "output", "--output", plan
        )
        migrate("topics", plan)
        migrate("cutover", plan)
        single.admin.alter_grants("team", remove=["role:moving"])
    write_lines(single)
    new = Worker(single, single.kafka)
    for name in CONNECTORS:
        new.create(name, "STOPPED")
        new.ask("PATCH", f"/connectors/{name}/offsets", offsets[name])
        new.ask("PUT", f"/connectors/{name}/resume")
    assert wait_for_sink(single) == single.fed
