"""Brokers that can be killed, and Java programs that use them."""

from __future__ import annotations

import json
import shutil
import subprocess
import time
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any

import psutil
import pytest

from streambus_broker.demo.server import ServerProcess
from streambus_client import Admin, Consumer, Producer
from streambus_client.errors import BrokerUnreachableError
from streambus_protocol import COORDINATION_TOPIC, coordination_partition
from tests.broker.secured import Certificates
from tests.repository.conftest import ROOT
from tests.support.kafka import FRUGAL_JVM, KafkaMissingError, jars, jars_of, needs_toolchains
from tests.support.ports import free_ports
from tests.support.teams import log_in, prefix_grants

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

EXAMPLES = ROOT / "examples" / "kafka"
WAIT_S_MAX = 600.0
ON_REQUEST = [needs_toolchains, pytest.mark.timeout(1800)]
PASSWORD = "a-long-password"
JAVA_LOGIN = {
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "PLAIN",
    "sasl.jaas.config": "org.apache.kafka.common.security.plain.PlainLoginModule required"
    f' username="team" password="{PASSWORD}";',
}


def java_with_login(source: str) -> str:
    """Add the team's login to each map of settings in an example."""
    pairs = ", ".join(json.dumps(x) for each in JAVA_LOGIN.items() for x in each)
    created = "settings = new Properties();"
    source = source.replace("Map.of(", f"Map.of({pairs}, ")
    return source.replace(created, f"{created} settings.putAll(java.util.Map.of({pairs}));")


def java(example: str | Path | None = None) -> list[str]:
    """The command of a JVM with the jars of a Maven project or of Kafka; skips without them."""
    try:
        folder = jars() if example is None else jars_of(EXAMPLES / example / "pom.xml")
    except KafkaMissingError as missing:
        pytest.skip(str(missing))
    return [
        "java",
        *FRUGAL_JVM,
        "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
        "-cp",
        f"{folder}/*",
    ]


def run(*command: str, folder: Path | None = None, text: str = "") -> str:
    """Run a program that must succeed, and return its output."""
    if shutil.which(command[0]) is None:
        pytest.skip(f"{command[0]} is not installed")
    done = subprocess.run(
        command, cwd=folder, input=text, capture_output=True, text=True, check=False,
        timeout=WAIT_S_MAX,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-2000:]
    return done.stdout


class Program:
    """A process that writes its output to ``log``, and works in the folder of that file."""

    def __init__(self, log: Path, command: tuple[str, ...]) -> None:
        self.log = log
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                command, cwd=log.parent, stdout=output, stderr=subprocess.STDOUT
            )
        self.was_ended = False

    def events(self, name: str) -> list[dict[str, Any]]:
        """The events of one kind that a verifiable tool has printed so far."""
        lines = self.log.read_text().split("\n")[:-1]
        return [json.loads(line) for line in lines if f'"name":"{name}"' in line]

    def stop(self) -> None:
        """End the process with SIGTERM."""
        self.was_ended = True
        self.process.terminate()
        self.process.wait(WAIT_S_MAX)

    def kill(self) -> None:
        """End the process with SIGKILL, and its children, such as PySpark's JVM."""
        self.was_ended = True
        if self.process.poll() is None:
            for child in psutil.Process(self.process.pid).children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    child.kill()
        self.process.kill()
        self.process.wait()


class Site:
    """Brokers with the topics ``input`` and ``output``, and the programs that a test starts.

    Attributes:
        servers: The brokers by node id.
        kafka: Their addresses for Kafka's clients.
        native: Their addresses for StreamBus's clients.
        security: The administrator's credentials, if ``certificates`` secure the brokers.
        team: The credentials of the user ``team``, if ``prefixes`` gives it topics, groups and
            transactional ids. Commands use them, and Kafka's clients need `JAVA_LOGIN` or its like.
        fed: The values that were given to the program under test.
        wait_s_max: The time after which `wait` fails.
    """

    wait_s_max = WAIT_S_MAX

    def __init__(
        self,
        stack: ExitStack,
        folder: Path,
        count: int,
        *flags: str,
        certificates: Certificates | None = None,
        prefixes: tuple[str, ...] = (),
    ) -> None:
        self.folder, self._stack, self.team = folder, stack, None
        if prefixes:
            certificates = Certificates(folder / "certificates")
            self.team, flags = certificates.user("team"), (*flags, "--kafka-sasl-plaintext")
        self.security = security = certificates.user("admin") if certificates else None
        addresses = [f"127.0.0.1:{port}" for port in free_ports(2 * count)]
        self.native, self.kafka = addresses[:count], ",".join(addresses[count:])
        voters = ",".join(f"{number}@{one}" for number, one in enumerate(self.native, 1))
        self.servers: dict[int, ServerProcess] = {}
        for number, address in enumerate(self.native, 1):
            own = ["--node-id", str(number), "--kafka-listen", addresses[count + number - 1]]
            own += ["--security", certificates.broker(number)] if certificates else []
            server = ServerProcess(
                str(folder / str(number)), address, (*own, "--voters", voters, *flags)
            )
            self.servers[number] = server
            stack.callback(server.resume_and_stop)
            server.launch()
        for server in self.servers.values():
            server.wait_listening()
        self.fed: list[str] = []
        self._output: list[str] = []
        self._programs: list[Program] = []
        self.admin = stack.enter_context(Admin(self.native, security=security))
        self.wait(lambda: len(self.admin.describe_cluster().members) == count, "all brokers")
        if prefixes:
            transactions = [f"write transaction:{each}*" for each in prefixes]
            self.admin.add_user("team", PASSWORD)
            self.admin.alter_grants("team", add=[*prefix_grants(*prefixes), *transactions])
            log_in(stack.enter_context(pytest.MonkeyPatch.context()), self.team)
        for topic in ("input", "output"):
            self.admin.create_topic(topic, partitions=count, replication_factor=count)
        self.producer = stack.enter_context(Producer(self.native, acks="all", security=security))
        self._reader = stack.enter_context(
            Consumer(
                self.native, "output", start="earliest", isolation="committed", security=security
            )
        )

    def start(self, *command: str) -> Program:
        """Start a program; the test fails if the program does."""
        program = Program(self.folder / f"program-{len(self._programs)}.log", command)
        self._programs.append(program)
        self._stack.callback(program.kill)
        return program

    def wait(self, holds: Callable[[], object], what: str) -> None:
        """Wait for a condition, as long as no program has failed."""
        ends_s = time.monotonic() + self.wait_s_max
        while not holds():
            for program in self._programs:
                has_failed = program.process.poll() and not program.was_ended
                assert not has_failed, program.log.read_text()[-4000:]
            assert time.monotonic() < ends_s, f"{what}: see the logs in {self.folder}"
            time.sleep(0.25)

    def next_values(self, count: int = 5) -> list[str]:
        """Count on, and note the numbers as fed."""
        self.fed += [str(len(self.fed) + step) for step in range(count)]
        return self.fed[-count:]

    def feed(self) -> None:
        """Write a few more numbers to ``input``."""
        for value in self.next_values():
            self.producer.submit("input", value.encode(), key=value.encode())
        self.producer.flush()

    def output(self) -> list[str]:
        """The committed values of ``output`` so far."""
        with suppress(BrokerUnreachableError):  # during an election; the caller asks again
            records = self._reader.poll(max_records=100_000, timeout=0.05)
            self._output += [self.text_of(record.value) for record in records]
        return self._output

    def text_of(self, value: Any) -> str:
        """How a value of the output appears in `fed`."""
        return (value or b"null").decode()

    def feed_until_caught_up(self, feed: Callable[[], None]) -> None:
        """Feed without a pause, until the output has passed everything that was fed before."""
        before = len(self.fed)

        def has_passed() -> bool:
            feed()
            return len(self.output()) > before

        self.wait(has_passed, "records flow")

    def kill_each_broker(self, progress: Callable[[], None]) -> None:
        """Kill the brokers in turn, and with them every leader and coordinator.

        Args:
            progress: Returns when the program under test has made progress.
        """
        for server in self.servers.values():
            self.wait(self.is_in_sync, "all replicas are in sync")
            progress()
            server.kill()
            progress()
            server.start()

    def coordinator_of(self, name: str) -> int:
        """The broker that coordinates a group or a transactional id."""
        partitions = self.admin.describe_topic(COORDINATION_TOPIC).partitions
        return partitions[coordination_partition(name)].leader

    def is_in_sync(self) -> bool:
        """Whether every broker has caught up."""
        partitions = self.admin.describe_topic("output").partitions
        return all(len(each.in_sync) == len(self.servers) for each in partitions)

    def expect(self, values: list[str]) -> None:
        """Check that the output holds exactly these values, each once."""
        self.wait(lambda: set(values) <= set(self.output()), "every record")
        assert sorted(self.output()) == sorted(values)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(stack, tmp_path, 3)


@pytest.fixture
def single(tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(stack, tmp_path, 1)
