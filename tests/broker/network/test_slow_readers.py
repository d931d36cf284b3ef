"""A broker process under a memory cap serves others while a crowd leaves its responses unread."""

from __future__ import annotations

import json
import os
import re
import resource
import socket
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from urllib.request import urlopen

import pytest

from streambus_protocol import (
    CreateTopicsRequest,
    ErrorResponse,
    FetchPartition,
    FetchRequest,
    NewTopic,
)
from streambus_protocol.kafka.messages import fetch
from tests.broker.raw import RawClient
from tests.support.kafka_client import KafkaClient
from tests.support.ports import free_ports
from tests.support.sizes import sized
from tests.support.slices import full_only
from tests.support.waiting import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")

MIB, READERS, PARTITIONS, VALUE, WAIT_MS = 1 << 20, 1000, 4, b"v" * 900_000, 30_000
BUDGET = 256 * MIB
TLS_READERS = sized(ci=400, drill=READERS)  # 400 ask for five times the budget


class Site:
    """A broker process with the default budget, and the topic ``t``."""

    def __init__(self, folder, stack, *, tls=False):
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(limit[0], 4 * READERS), limit[1]))
        self.stack, self.tls = stack, None
        self.native, self.kafka, self.http = (f"127.0.0.1:{each}" for each in free_ports(3))
        command, data = [Path(sys.executable).with_name("streambus")], f"--data-dir={folder}/data"
        env = os.environ | {"HOME": str(folder), "XDG_CONFIG_HOME": str(folder)}
        if tls:
            subprocess.run([*command, "security", "init", data], env=env, check=True)
            profile = folder / "streambus/default"
            self.tls = ssl.create_default_context(cafile=profile / "ca.crt")
            self.tls.load_cert_chain(profile / "client.crt", profile / "client.key")
        flags = (
            f"--listen={self.native} --kafka-listen={self.kafka} --http={self.http}"
            " --http-api --http-api-streams-max=2000 --connections-per-address-max=2000"
            " --http-connections-max=2000"
        )
        self.process = subprocess.Popen([*command, "serve", data, *flags.split()], env=env)
        stack.enter_context(self.process)
        stack.callback(self.process.kill)
        wait_until(self._connect)
        create = CreateTopicsRequest(
            (NewTopic("t", PARTITIONS, 1, {"retention_ms": "-1"}),), WAIT_MS, False
        )
        wait_until(  # the port opens before the broker is ready
            lambda: (
                not isinstance(self.writer.call(create), ErrorResponse)
                and not self.writer.fetch("t", 0).error
            )
        )

    def _connect(self):
        with suppress(ConnectionError):
            self.writer = self.client()
            return True
        return False

    def client(self):
        return self.stack.enter_context(RawClient(self.native, tls=self.tls, timeout_s=60))

    def fill(self):
        for partition in range(PARTITIONS):
            assert not self.writer.produce("t", VALUE, partition=partition).error

    def memory(self, name):
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(re.search(rf"{name}:\s+(\d+)", status)[1]) * 1024

    def cap(self, budget):
        """Make allocations fail far beyond the budget; return the allowed resident size."""
        limit = self.memory("VmData") + 3 * budget  # the limit also counts untouched pages
        resource.prlimit(self.process.pid, resource.RLIMIT_DATA, (limit, limit))
        print("idle MiB:", self.memory("VmRSS") // MIB)
        return self.memory("VmRSS") + 1.25 * budget

    def check_peak(self, allowed):
        print("peak MiB:", self.memory("VmHWM") // MIB)
        assert self.memory("VmHWM") < allowed


def native(site):
    wanted = tuple(FetchPartition("t", each, 0, -1, MIB) for each in range(PARTITIONS))
    site.client().send(FetchRequest(WAIT_MS, 1, 16 * MIB, wanted))


def kafka(site):
    wanted = (fetch.FetchPartition(each, partition_max_bytes=MIB) for each in range(PARTITIONS))
    topics = (fetch.FetchTopic("t", partitions=tuple(wanted)),)
    request = fetch.FetchRequest(max_wait_ms=WAIT_MS, min_bytes=1, session_epoch=0, topics=topics)
    site.stack.enter_context(KafkaClient(site.kafka, site.tls)).send(request, 12)


def events(site, path=b"/v1/topics/t/events?start=earliest"):
    client = site.stack.enter_context(socket.create_connection(site.http.split(":")))
    client.sendall(b"GET %b HTTP/1.1\r\nHost: localhost\r\n\r\n" % path)


def pages(site):
    events(site, b"/v1/topics/t/records")


def downloads(site):
    events(site, b"/console/value?name=t&at=0-0")


@pytest.mark.parametrize(
    ("ask", "tls", "has_backlog"),
    [
        pytest.param(native, False, False, marks=full_only),
        (native, True, True),
        (kafka, False, True),
        (events, False, False),
        (pages, False, True),
        (downloads, False, True),
    ],
)
def test_a_thousand_stalled_readers(tmp_path, ask, tls, has_backlog):
    with ExitStack() as stack:
        site = Site(tmp_path, stack, tls=tls)
        if has_backlog:
            site.fill()
        allowed = site.cap(BUDGET)
        for _ in range(TLS_READERS if tls else READERS):
            ask(site)
        site.fill()
        newcomer = site.client()
        wait_until(lambda: newcomer.fetch("t", 0, wait_ms=500).batches)
        for _ in range(20):
            offset = site.writer.produce("t", VALUE[:100_000]).base_offset
            wait_until(lambda at=offset: newcomer.fetch("t", at, wait_ms=500).batches)
        site.check_peak(allowed)


def test_concurrent_console_pages_of_large_records(tmp_path):
    def get(_):
        with urlopen(f"http://{site.http}/console/topic?name=t", timeout=120) as page:
            return b"vvvv" in page.read()

    with ExitStack() as stack, ThreadPoolExecutor(40) as threads:
        site = Site(tmp_path, stack)
        for _ in range(3):
            site.fill()
        get(0)  # loads the console
        allowed = site.cap(BUDGET // 2)
        assert all(threads.map(get, range(40)))
        site.check_peak(allowed)


@pytest.mark.real_time
def test_concurrent_large_posts(tmp_path):
    body = json.dumps([{"value": "v" * 39_000}] * 100).encode()

    def post(_):
        with closing(HTTPConnection(site.http, timeout=120)) as http:
            http.request("POST", "/v1/topics/t/records", body, {"Content-Type": "application/json"})
            with http.getresponse() as response:
                return response.status

    with ExitStack() as stack, ThreadPoolExecutor(90) as threads:
        site = Site(tmp_path, stack)
        allowed = site.cap(BUDGET)
        statuses = list(threads.map(post, range(90)))
        assert set(statuses) <= {200, 429}
        assert statuses.count(200) >= 20
        site.check_peak(allowed)
