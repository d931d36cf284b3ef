"""A real Kafka Connect standalone worker, with Debezium for PostgreSQL and the FileStream pair."""

import http.client
import json
import subprocess
from contextlib import closing, suppress
from pathlib import Path
from urllib.parse import quote, urlsplit

from tests.support.kafka import jars_of
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

JSON_CONVERTER = "org.apache.kafka.connect.json.JsonConverter"
STRING_CONVERTER = "org.apache.kafka.connect.storage.StringConverter"
FILE_SOURCE = "org.apache.kafka.connect.file.FileStreamSourceConnector"
FILE_SINK = "org.apache.kafka.connect.file.FileStreamSinkConnector"
QUICK_START = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")


def debezium_config(url, prefix):
    """The smallest configuration that captures the database at a `postgresql://` URL."""
    parts = urlsplit(url)
    return {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "database.hostname": parts.hostname,
        "database.port": str(parts.port),
        "database.user": parts.username,
        "database.dbname": parts.path.lstrip("/"),
        "plugin.name": "pgoutput",
        "topic.prefix": prefix,
    }


class ConnectWorker:
    """A worker with a heap of 256 MB, for a `with` block.

    Args:
        folder: Takes its properties, offsets and log.
        kafka_address: A Kafka listener. Create the topics first, unless the broker does so.
        properties: Overrides the worker's properties. The default is JSON with inline schemas.
        jvm: Further JVM options. Benchmarks pass `()`: the default trades speed for a quick start.

    Attributes:
        url: The REST API, on loopback.
        properties: The path of `worker.properties`.
        log: The path of the log.
        pid: The JVM's process id, once it is started.
    """

    def __init__(self, folder, kafka_address, properties=None, jvm=QUICK_START):
        folder.mkdir(parents=True, exist_ok=True)
        [self._port] = free_ports(1)
        self.url = f"http://127.0.0.1:{self._port}"
        self.properties, self.log = folder / "worker.properties", folder / "worker.log"
        settings = {
            "bootstrap.servers": kafka_address,
            "listeners": self.url,
            "key.converter": JSON_CONVERTER,
            "value.converter": JSON_CONVERTER,
            "offset.storage.file.filename": folder / "worker.offsets",
            "plugin.discovery": "service_load",  # a scan of the class path takes many seconds
            "task.shutdown.graceful.timeout.ms": 60_000,
            "offset.flush.timeout.ms": 60_000,
            **(properties or {}),
        }
        lines = [f"{key}={value}\n" for key, value in settings.items()]
        self.properties.write_text("".join(lines), encoding="utf-8")
        jars = jars_of(Path(__file__).parent / "connect-worker" / "pom.xml")
        main = "org.apache.kafka.connect.cli.ConnectStandalone"
        self._command = ["java", "-Xmx256m", *jvm, "-cp", f"{jars}/*", main, self.properties]

    def __enter__(self):
        def is_ready():
            with suppress(OSError, AssertionError):
                return self.request("GET", "/health")

        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                self._command, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self.pid = self._process.pid
        try:
            self._wait(is_ready, "the worker's start")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        self._process.kill()
        self._process.wait()

    def request(self, method, path, body=None):
        """Call the REST API, and return the decoded response."""
        with closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=120)) as rest:
            content = None if body is None else json.dumps(body)
            rest.request(method, quote(path), content, {"Content-Type": "application/json"})
            response = rest.getresponse()
            text = response.read()
        assert response.status < 300, text
        return json.loads(text or "null")

    def create(self, name, config):
        """Start a connector, and wait until its tasks run."""
        config = {key: str(value) for key, value in config.items()}
        self.request("POST", "/connectors", {"name": name, "config": config})
        self._wait(lambda: self.task_states(name) == {"RUNNING"}, f"the start of {name}")

    def task_states(self, name):
        """The states of a connector's tasks. A failed task fails the test."""
        tasks = self.request("GET", f"/connectors/{name}/status")["tasks"]
        assert all(each["state"] != "FAILED" for each in tasks), tasks
        return {each["state"] for each in tasks}

    def stop(self, name):
        """Stop a connector, which commits its offsets; return them."""
        self.request("PUT", f"/connectors/{name}/stop")
        self._wait(lambda: not self.task_states(name), f"the stop of {name}")
        return self.request("GET", f"/connectors/{name}/offsets")["offsets"]

    def delete(self, name):
        """Remove a connector. The worker keeps its offsets."""
        self.request("DELETE", f"/connectors/{name}")

    def _wait(self, condition, what):
        def result():
            assert self._process.poll() is None, self.log.read_text(errors="replace")[-3000:]
            return condition()

        return wait_until(result, what, pause_s=0.2)
