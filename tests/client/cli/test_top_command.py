"""``streambus top`` on a cluster that works, and in a terminal."""

from __future__ import annotations

import json
import threading

from rich.console import Console

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, Consumer, Producer
from streambus_client._cli.commands.top import Screen, render
from tests.support.command_line import streambus
from tests.support.waiting import wait_until


def test_writes_appear_in_topic_and_broker_rows() -> None:
    with EmbeddedBroker() as running, Admin(running.address) as admin:
        for name in ("busy", "quiet"):
            admin.create_topic(name, partitions=2)
        enough = threading.Event()

        def write() -> None:
            with Producer(running.address) as producer:
                while not enough.wait(0.002):
                    producer.send("busy", b"v")

        with Producer(running.address) as producer:
            producer.send("busy", b"first")
        with Consumer(running.address, "busy", group="slow", start="earliest") as consumer:
            wait_until(lambda: consumer.poll(timeout=0.1))
            consumer.commit()
        writer = threading.Thread(target=write)
        writer.start()
        try:
            done = streambus("top", "--every", "0.5", "-o", "json", address=running.address)
            shown = streambus("top", "--once", "--topic", "b*", address=running.address)
        finally:
            enough.set()
            writer.join()
    assert done.returncode == 0, done.stderr
    screen = json.loads(done.stdout)
    busy, quiet = screen["topics"]
    assert (busy["topic"], quiet["topic"], quiet["records/s"]) == ("busy", "quiet", 0)
    assert busy["records/s"] > 0
    assert screen["brokers"][0]["records/s"] == busy["records/s"]
    assert "nothing needs you" in screen["summary"]
    [group] = screen["groups"]
    assert set(group) == {"group", "members", "lag", "lag/s", "oldest_s", "cause"}
    assert b"busy" in shown.stdout
    assert b"quiet" not in shown.stdout
    assert b"1 of " in shown.stdout


def test_the_busiest_rows_fit_a_small_terminal() -> None:
    topics = [{"topic": f"t{n}", "partitions": 1, "records/s": 100 - n} for n in range(100)]
    screen = Screen("fine", [{"node": 1, "state": "alive"}], topics, [])
    console = Console(width=80, height=24, record=True, force_terminal=True)
    with console.capture() as captured:
        console.print(render(screen, console.height))
    lines = captured.get().splitlines()
    assert len(lines) <= 24
    assert any("t0 " in line for line in lines)
