"""Three real brokers: each id is allocated once, and no acknowledged schema is lost."""

from __future__ import annotations

import json
import threading
import urllib.error
from contextlib import ExitStack, contextmanager
from functools import partial
from http.client import HTTPException
from typing import TYPE_CHECKING

import pytest

from streambus_broker.demo.server import ServerProcess
from streambus_client import Admin
from tests.schemas.conftest import RestClient, RestResponse
from tests.schemas.test_api import record
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from tests.broker.secured import Certificates

SHARED, OWN = 12, 12
WAIT_S_MAX = 100.0


class Writer:
    """Registers schemas at each broker in turn, and retries requests that get no response."""

    def __init__(self, name: str, brokers: list[RestClient]) -> None:
        self.ids: dict[str, int] = {}
        self._name = name
        self._brokers = brokers
        self.thread = threading.Thread(target=self._write)
        self.thread.start()

    def _write(self) -> None:
        own = (f"{self._name}{number}" for number in range(OWN))
        shared = (f"shared{number}" for number in range(SHARED))
        for number, pair in enumerate(zip(own, shared, strict=True)):
            for field in pair:
                self.ids[field] = self._register(field, number)

    def _register(self, field: str, first: int) -> int:
        """Retry until a broker responds, as a client would."""
        for number in range(first, first + 200):
            broker = self._brokers[number % len(self._brokers)]
            try:
                told = broker.register(field, record(field))
            except HTTPException, OSError, urllib.error.URLError:
                continue
            if told.status == 200:
                return int(told.body["id"])
            assert told.status == 503, told
        raise AssertionError(f"nobody took {field}")


@contextmanager
def cluster(
    tmp_path: Path, certificates: Certificates | None = None
) -> Iterator[tuple[dict[int, ServerProcess], list[RestClient], Admin]]:
    """Run three brokers; give their processes by number, their registries and a client."""
    native, http = free_ports(3), free_ports(3)
    voters = ",".join(f"{number}@127.0.0.1:{port}" for number, port in enumerate(native, 1))
    servers = {
        number: ServerProcess(
            str(tmp_path / str(number)),
            f"127.0.0.1:{native[number - 1]}",
            ("--node-id", str(number), "--voters", voters,
             "--http", f"127.0.0.1:{http[number - 1]}",
             *(("--security", certificates.broker(number)) if certificates else ())),
        )
        for number in (1, 2, 3)
    }  # fmt: skip
    brokers = [RestClient(f"127.0.0.1:{port}") for port in http]
    with ExitStack() as stack:
        for server in servers.values():
            stack.callback(server.stop)
            server.start()
        root = certificates.user("admin") if certificates else None
        admin = stack.enter_context(Admin([f"127.0.0.1:{port}" for port in native], security=root))
        wait_until(lambda: len(admin.describe_cluster().members) == 3, "three brokers", WAIT_S_MAX)
        for broker in () if certificates else brokers:  # `RestClient` speaks no TLS
            wait_until(partial(is_there, broker), "its HTTP port", WAIT_S_MAX)
        yield servers, brokers, admin


@pytest.mark.timeout(400)
def test_registrations_continue_when_controller_is_killed(tmp_path: Path) -> None:
    with cluster(tmp_path) as (servers, brokers, admin):
        writers = [Writer(name, brokers) for name in "abc"]
        wait_until(lambda: len(writers[0].ids) > 4, "some schemas", WAIT_S_MAX)
        controller = admin.describe_cluster().controller
        servers[controller].kill()
        for writer in writers:
            writer.thread.join(WAIT_S_MAX)
        servers[controller].start()
        wait_until(lambda: is_there(brokers[controller - 1]), "its return", WAIT_S_MAX)
        given: dict[int, str] = {}
        for writer in writers:
            assert len(writer.ids) == SHARED + OWN
            for field, schema_id in writer.ids.items():
                assert given.setdefault(schema_id, field) == field, "an id was given twice"
        assert len(given) == SHARED + 3 * OWN, "a schema has two ids"
        for broker in brokers:
            for schema_id, field in given.items():
                found = settled(broker, f"/schemas/ids/{schema_id}")
                assert found == (200, {"schema": json.dumps(record(field))})
                assert settled(broker, f"/subjects/{field}/versions") == (200, [1])


@pytest.mark.timeout(400)
def test_broker_without_quorum_does_not_report_schema_missing(tmp_path: Path) -> None:
    """It may have missed the schema, and a deserializer takes "not found" for final."""
    with cluster(tmp_path) as (servers, brokers, _):
        writer = Writer("a", brokers)
        writer.thread.join(WAIT_S_MAX)
        known = f"/schemas/ids/{writer.ids['a0']}"
        unknown = ("/schemas/ids/999", "/subjects/b/versions", "/subjects/a0/versions/2")
        assert [settled(brokers[0], path).code for path in unknown] == [40403, 40401, 40402]
        servers[2].kill()
        servers[3].kill()
        assert [brokers[0].call("GET", path).code for path in unknown] == [50301] * 3
        uses = [{"name": "R", "subject": "b", "version": 1}]
        assert brokers[0].register("c", '"R"', references=uses).code == 50301
        assert brokers[0].get(known) == {"schema": json.dumps(record("a0"))}
        assert brokers[0].register("a0", record("a0")).body == {"id": writer.ids["a0"]}


def settled(broker: RestClient, path: str) -> RestResponse:
    """Ask again while the broker says that it cannot know."""
    answers = []

    def has_answered() -> bool:
        answers.append(broker.call("GET", path))
        return answers[-1].status != 503

    wait_until(has_answered, f"an answer to {path}", WAIT_S_MAX)
    return answers[-1]


def is_there(broker: RestClient) -> bool:
    try:
        return broker.call("GET", "/subjects").status == 200
    except OSError:
        return False
