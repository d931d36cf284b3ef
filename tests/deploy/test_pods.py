"""The commands of the pods, run as processes on this machine, form a cluster."""

from __future__ import annotations

import itertools
import os
import ssl
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from streambus_broker.kubernetes.command import manifests
from streambus_broker.security.authority import Authority, write_files
from streambus_broker.security.credentials import Credentials
from streambus_client import Admin, Security
from streambus_protocol.kafka.messages.metadata import MetadataRequest
from tests.repository.conftest import ROOT
from tests.repository.test_kubernetes import by_name
from tests.support.kafka_client import KafkaClient
from tests.support.ports import free_ports
from tests.support.slices import full_only
from tests.support.waiting import wait_until


class Pods:
    """The pods of a set, each as the process that its container would be."""

    def __init__(self, folder: Path, values: dict[str, Any], certificates: Path | None) -> None:
        self._folder = folder
        found = by_name(manifests(values, "bus", "shop"))
        (self._container,) = found["StatefulSet", "bus"]["spec"]["template"]["spec"]["containers"]
        files = found["ConfigMap", "bus-scripts"]["data"]
        # Names of pods mean nothing here: each has a port on this machine instead.
        named = 'address() { echo "$RELEASE-$(( $1 - 1 )).$DOMAIN:$CLIENT_PORT"; }'
        assert named in files["start.sh"]
        ports = 'address() { eval "echo 127.0.0.1:\\$PORT_$1"; }'
        files["start.sh"] = files["start.sh"].replace(named, ports)
        (folder / "scripts").mkdir(exist_ok=True)
        for name, content in files.items():
            (folder / "scripts" / name).write_text(content)
        self.clients, self.kafka, self._http = free_ports(4), free_ports(4), free_ports(4)
        self.external = free_ports(4)
        self._certificates = certificates
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, ordinal: int) -> None:
        scratch = self._folder / f"scratch-{ordinal}"
        scratch.mkdir(exist_ok=True)
        variables = {each["name"]: each.get("value", "") for each in self._container["env"]}
        variables |= {f"PORT_{number}": str(port) for number, port in enumerate(self.clients, 1)}
        variables |= {
            "POD_NAME": f"bus-{ordinal}", "ZONE": f"zone-{ordinal}", "LISTEN": "127.0.0.1",
            "DATA_ROOT": str(self._folder / f"volume-{ordinal}"),
            "SCRATCH": str(scratch), "XDG_CONFIG_HOME": str(scratch / "config"),
            "CERTIFICATES": str(self._certificates or "/nowhere"),
            "CLIENT_PORT": str(self.clients[ordinal]), "HTTP_PORT": str(self._http[ordinal]),
            "KAFKA_PORT": str(self.kafka[ordinal]), "PYTHONPATH": os.environ.get("PYTHONPATH", ""),
            "EXTERNAL_PORT": str(self.external[ordinal]),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }  # fmt: skip
        (self._folder / f"volume-{ordinal}").mkdir(exist_ok=True)
        shell, script = self._container["command"]
        command = [shell, script.replace("/etc/streambus", str(self._folder))]
        log = open(self._folder / f"{ordinal}.log", "ab")  # noqa: SIM115 - closed below
        with log:
            self.processes[ordinal] = subprocess.Popen(
                command, env=variables, stdout=subprocess.DEVNULL, stderr=log
            )

    def stop(self, ordinal: int) -> None:
        process = self.processes.pop(ordinal)
        process.terminate()
        assert process.wait(60) == 0

    def end(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()

    def passes(self, ordinal: int, probe: str) -> bool:
        """Send the request of a container probe."""
        asked = self._container[probe]["httpGet"]
        context = None
        if asked["scheme"] == "HTTPS":  # Kubernetes does not check the certificate
            context = ssl.create_default_context()
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        url = f"{asked['scheme'].lower()}://127.0.0.1:{self._http[ordinal]}{asked['path']}"
        try:
            with urllib.request.urlopen(url, timeout=5, context=context) as answer:
                return bool(answer.status == 200)
        except urllib.error.HTTPError as error:
            error.close()
            return False
        except OSError:
            return False

    def kafka_addresses(self, tls: ssl.SSLContext | None = None) -> set[tuple[str, int]]:
        """The addresses that the first pod gives to Kafka clients."""
        with KafkaClient(f"127.0.0.1:{self.kafka[0]}", tls) as client:
            return {(each.host, each.port) for each in client.ask(MetadataRequest(()), 9).brokers}

    def wait(self, *ordinals: int) -> None:
        for ordinal, probe in itertools.product(
            ordinals, ("startupProbe", "readinessProbe", "livenessProbe")
        ):
            self._wait(ordinal, probe)

    def _wait(self, ordinal: int, probe: str) -> None:
        wait_until(lambda: self.passes(ordinal, probe), f"{probe} of pod {ordinal}", 90.0)


@pytest.mark.timeout(300)
def test_the_containers_commands_form_a_cluster_that_grows(tmp_path: Path) -> None:
    with ExitStack() as stack:
        pods = Pods(tmp_path, {"settings": "default_partitions = 2\n"}, None)
        stack.callback(pods.end)
        for ordinal in range(3):
            pods.start(ordinal)
        pods.wait(0, 1, 2)
        with Admin(f"127.0.0.1:{pods.clients[0]}") as admin:
            admin.create_topic("orders")
            assert len(admin.describe_topic("orders").partitions) == 2
            pods.stop(1)
            pods.start(1)  # with its volume
            pods.wait(1)
            pods.start(3)
            pods.wait(3)
            members = admin.describe_cluster().members
        wait_until(lambda: pods.kafka_addresses() == {("127.0.0.1", port) for port in pods.kafka})
        assert [(each.node_id, each.state, each.rack) for each in members] == [
            (number, "alive", f"zone-{number - 1}") for number in range(1, 5)
        ]


@pytest.mark.timeout(300)
def test_with_a_secret_of_certificates_everything_is_encrypted(tmp_path: Path) -> None:
    """The secret is made by the commands of the guide."""
    secret = tmp_path / "made" / "security"
    with ExitStack() as stack:
        values = {
            "securitySecret": "certificates",
            "kafka": True,
            "kafkaAdvertise": "k{ordinal}.example:9094",
            "externalAdvertise": "b{ordinal}.example:9095",
        }
        pods = Pods(tmp_path, values, secret)
        stack.callback(pods.end)
        guide = (ROOT / "docs/operations/kubernetes.md").read_text(encoding="utf-8")
        (block,) = (each for each in guide.split("```") if "security init" in each)
        commands = block.removeprefix("sh\n").rpartition("kubectl")[0]
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        home = {"HOME": str(tmp_path), "PATH": path}
        subprocess.run(["sh", "-euc", commands], cwd=tmp_path, env=home, check=True)
        for ordinal in range(3):
            pods.start(ordinal)
        pods.wait(0, 1, 2)
        profile = Security.from_profile(f"{tmp_path}/.config/streambus/default/")
        with Admin(f"127.0.0.1:{pods.clients[0]}", security=profile) as admin:
            assert len(admin.describe_cluster().members) == 3
        credentials = Credentials(str(tmp_path / "scratch-2" / "security"), 3, optional=False)
        assert credentials.has_authority, "nobody would renew the certificate"
        assert {"bus", "bus.shop.svc"} <= set(credentials.hosts), "clients begin at the service"
        assert {"k2.example", "b2.example"} <= set(credentials.hosts)
        outside = {(f"k{ordinal}.example", 9094) for ordinal in range(3)}
        wait_until(lambda: pods.kafka_addresses(profile.context()) == outside)
        with KafkaClient(f"127.0.0.1:{pods.external[0]}", profile.context()) as client:
            found = {(each.host, each.port) for each in client.ask(MetadataRequest(()), 9).brokers}
        assert found == {(f"b{ordinal}.example", 9095) for ordinal in range(3)}


def test_settings_override_the_charts_kafka_address(tmp_path):
    settings = ' "kafka_advertise"="own.example:1" # no final newline'
    with ExitStack() as stack:
        pods = Pods(tmp_path, {"replicas": 1, "voters": 1, "settings": settings}, None)
        stack.callback(pods.end)
        pods.start(0)
        pods.wait(0)
        assert pods.kafka_addresses() == {("own.example", 1)}


@pytest.mark.parametrize(
    "more",
    [pytest.param({}, marks=full_only), {"processes": 2}],
    ids=["one process", "two processes"],
)
def test_a_volume_that_has_run_secured_opens_only_on_request(tmp_path, more):
    size = {"replicas": 1, "voters": 1}
    write_files(tmp_path / "secret", Authority.create().files())
    with ExitStack() as stack:
        secured = Pods(tmp_path, size | {"securitySecret": "ca"}, tmp_path / "secret")
        stack.callback(secured.end)
        secured.start(0)
        secured.wait(0)
        secured.stop(0)

        # The marker must suffice once the audit log has been archived.
        (tmp_path / "volume-0/data/audit").rename(tmp_path / "archived")
        forgotten = Pods(tmp_path, size | more, None)
        stack.callback(forgotten.end)
        forgotten.start(0)
        assert forgotten.processes[0].wait(90) == 1
        assert "set the value securitySecret" in (tmp_path / "0.log").read_text()

        (tmp_path / "archived").rename(tmp_path / "volume-0/data/audit")
        requested = Pods(tmp_path, size | {"insecure": True}, None)
        stack.callback(requested.end)
        requested.start(0)
        requested.wait(0)
        with Admin(f"127.0.0.1:{requested.clients[0]}") as anonymous:
            assert anonymous.list_topics() == []


def test_a_secured_volume_is_not_left_to_an_image_that_would_open_it(tmp_path):
    data = tmp_path / "volume-0/data"
    (data / "audit").mkdir(parents=True)
    with ExitStack() as stack:
        pods = Pods(tmp_path, {"replicas": 1, "voters": 1}, None)
        stack.callback(pods.end)
        pods.start(0)
        assert pods.processes[0].wait(90) == 1
    assert "set the value securitySecret" in (tmp_path / "0.log").read_text()
    assert os.listdir(data) == ["audit"], "the image's broker has run"
