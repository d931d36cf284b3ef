"""Smoke test of an installed StreamBus with all extras: ``python tests/commands/smoke.py``.

Uses each declared library once, on a real broker. It needs neither pytest nor the checkout.
"""

import asyncio
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

from streambus_client import Admin, AsyncAdmin, AsyncConsumer, AsyncProducer, Consumer, Producer

STREAMBUS = str(Path(sys.executable).with_name("streambus"))
SCHEMAS = {
    "AVRO": '{"type": "record", "name": "A", "fields": [{"name": "a", "type": "int"}]}',
    "JSON": '{"type": "object", "properties": {"a": {"type": "integer"}}}',
    "PROTOBUF": 'syntax = "proto3"; import "google/type/money.proto";'
    " message A { google.type.Money a = 1; }",
}
LIBRARIES = """
import streambus_broker.security.tokens, streambus_broker.telemetry.traces
from streambus_broker.objects.store import open_store
open_store("s3://bucket/prefix")  # sends no request
"""
CONNECTORS = """
sources.log = {type = "tail", paths = ["events.log"], topic = "events"}
sources.tick = {type = "schedule", cron = "* * * * * *", timezone = "Asia/Tokyo", topic = "ticks"}
sources.shop = {type = "postgres", url = "postgresql://CLOSED/a", tables = ["public.a"]}
sinks.files = {type = "files", topics = ["events"], path = "files", flush_ms = 100}
sinks.delta = {type = "delta", topics = ["events"], path = "delta", flush_ms = 100}
sinks.table = {type = "sql", topics = ["events"], url = "postgresql://CLOSED/a", table = "a"}
sinks.hook = {type = "http", topics = ["events"], url = "http://CLOSED/"}
"""


def cli(*arguments, code=0, stdin=""):
    done = subprocess.run(
        [STREAMBUS, *arguments], input=stdin, capture_output=True, text=True, check=False
    )
    output = done.stdout + done.stderr
    assert done.returncode == code, f"streambus {arguments}: {done.returncode}\n{output}"
    assert "Traceback" not in output, output
    return output


def http(url, body=None):
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"})
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(request, timeout=60) as response:
        return response.read().decode()


def blocking_clients(address):
    with Admin(address) as admin:
        admin.create_topic("blocking")
    codecs = ["none", "zstd", "lz4", "snappy", "gzip"]
    for codec in codecs:
        with Producer(address, compression=codec, tracing=True) as producer:
            producer.send("blocking", codec.encode() * 500)
    with Consumer(address, "blocking", group="g", start="earliest") as consumer:
        values = [record.value for _, record in zip(codecs, consumer, strict=False)]
    assert values == [codec.encode() * 500 for codec in codecs]


async def async_clients(address):
    async with AsyncAdmin(address) as admin:
        await admin.create_topic("async")
    async with AsyncProducer(address) as producer:
        await producer.send("async", b"one")
    async with AsyncConsumer(address, "async", group="h", start="earliest") as consumer:
        assert [record.value for record in await consumer.poll(60)] == [b"one"]


def commands():
    assert "missing argument" in cli("topic", "create", code=2)
    assert "--partitions" in cli("topic", "create", "--help")
    cli("topic", "create", "lines")
    cli("produce", "lines", stdin="a\nb\n")
    assert cli("consume", "lines", "-e").startswith("a\nb\n")
    assert "lines" in cli("topic", "list")
    Path("server.properties").write_text("broker.id=1\nnum.partitions=3\n")
    cli("migrate", "config", "server.properties", "--output", "broker.toml")
    assert "default_partitions = 3" in Path("broker.toml").read_text()
    Path("values.yaml").write_text("replicas: 3\n")
    assert "StatefulSet" in cli("kubernetes", "manifest", "-f", "values.yaml")
    cli("security", "init", "--help")
    cli("storage", "--help")


def web(base):
    assert "streambus_" in http(f"{base}/metrics")
    assert "<html" in http(f"{base}/console/")
    for kind, schema in SCHEMAS.items():
        body = {"schemaType": kind, "schema": schema}
        assert json.loads(http(f"{base}/subjects/{kind}/versions", body))["id"]


def backup():
    folder = os.path.abspath("backup")
    os.mkdir(folder)
    cli("backup", "start", folder)
    deadline = time.monotonic() + 120
    while not list(Path(folder).glob("manifest*/*[0-9]")):
        assert time.monotonic() < deadline, "the backup has saved nothing"
        time.sleep(0.2)
    cli("backup", "verify", folder)


def connectors():
    """Run those that need no server. The others must get as far as a refused connection."""
    Path("events.log").write_text('{"id": 1}\n')
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        Path("connect.toml").write_text(CONNECTORS.replace("CLOSED", address))
        findings = json.loads(cli("connect", "check", "connect.toml", "-o", "json", code=8))
    errors = [each for each in findings if each["level"] == "error"]
    assert {each["name"] for each in errors} == {"shop", "table", "hook"}, errors
    assert all("refused" in each["problem"] for each in errors), errors
    cli("topic", "create", "ticks")
    chosen = ["connect.toml", "log", "tick", "files", "delta"]
    with subprocess.Popen([STREAMBUS, "connect", "run", *chosen]) as run:
        try:
            deadline = time.monotonic() + 120
            while not all(list(Path(each).rglob("*.parquet")) for each in ("files", "delta")):
                assert time.monotonic() < deadline, "a sink has written nothing"
                time.sleep(0.2)
            with Consumer(os.environ["STREAMBUS_BROKERS"], "ticks", start="earliest") as consumer:
                assert consumer.poll(timeout=120)
        finally:
            run.terminate()
    assert run.returncode == 0
    tasks = json.loads(cli("connect", "status", *chosen, "-o", "json"))
    assert [each["records"] for each in tasks[2:]] == [1, 1], tasks


def main():
    started = time.monotonic()
    with socket.create_server(("127.0.0.1", 0)) as probe:
        web_address = f"127.0.0.1:{probe.getsockname()[1]}"
    serve = [STREAMBUS, "serve", "--data-dir=data", "--listen=127.0.0.1:0", f"--http={web_address}"]
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        subprocess.run([sys.executable, "-c", LIBRARIES], check=True)
        with subprocess.Popen([*serve, "--log-level=error"], stdout=subprocess.PIPE) as broker:
            try:
                address = broker.stdout.readline().split()[-1].decode()
                os.environ["STREAMBUS_BROKERS"] = address
                blocking_clients(address)
                asyncio.run(async_clients(address))
                commands()
                web(f"http://{web_address}")
                connectors()
                backup()
            finally:
                broker.terminate()
        assert broker.returncode == 0
    print(f"passed on Python {sys.version.split()[0]} in {time.monotonic() - started:.0f} s")


if __name__ == "__main__":
    main()
