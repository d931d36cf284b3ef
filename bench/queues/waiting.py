"""Many waiting records: their memory, a restart with them, and their punctuality."""

from __future__ import annotations

import random
import time
from contextlib import ExitStack
from dataclasses import replace
from typing import Literal

from bench.queues.clients import POLL_RECORDS
from bench.queues.members import VALUE, Members
from bench.queues.servers import Servers
from bench.report import Row, at_most, percentile
from streambus_client import Admin, Producer, QueueConsumer
from streambus_protocol import DELIVER_AT_HEADER
from tests.support.waiting import wait_until

_WAITING = 1_000_000
_HOUR_MS = 3_600_000
_NAME = "waiting"


def _fill(address: str, *, is_delayed: bool) -> None:
    """Write the records, each with its own key, which costs an ordered queue the most."""
    with Admin(address) as admin, Producer(address, acks=1) as producer:
        admin.create_topic(_NAME, partitions=1, config={"delay_ms_max": 2 * _HOUR_MS})
        for first in range(0, _WAITING, 10_000):
            numbers = range(first, first + 10_000)
            values, keys = [VALUE.pack(n, 0) for n in numbers], [b"%d" % n for n in numbers]
            if not is_delayed:
                producer.submit_many(_NAME, values, keys)
                continue
            for number, value, key in zip(numbers, values, keys, strict=True):
                producer.submit(_NAME, value, key=key, delay_ms=_HOUR_MS + number * 7919 % _HOUR_MS)


def _release_all(address: str) -> None:
    with QueueConsumer(address, _NAME, group=_NAME) as queue:
        released = 0
        while released < _WAITING:
            for record in wait_until(lambda: queue.poll(1_000), "further records"):
                queue.release(record, delay_ms=_HOUR_MS)
                released += 1
        queue.commit()


def _restart_s(servers: Servers) -> float:
    """Kill the broker; return the time from its start until a member has the one due record."""
    broker = servers.broker
    with Producer(broker.address) as producer:
        producer.send(_NAME, b"due")
    broker.kill()
    broker.start()
    with QueueConsumer(broker.address, _NAME, group=_NAME) as queue:
        records = wait_until(queue.poll, "the due record")
        took_s = time.monotonic() - broker.started_s
        queue.done(records[0])
    with Admin(broker.address) as admin:
        if records[0].value != b"due" or admin.describe_queue(_NAME).waiting != _WAITING:
            raise RuntimeError("the restart has ended the wait of a record")
    return took_s


def _hold(state: str, order: Literal["key"] | None) -> list[Row]:
    with Servers() as servers, Admin((broker := servers.broker).address) as admin:
        _fill(broker.address, is_delayed=state == "delayed")
        broker.stop()  # otherwise the queue would reuse memory that the writes have freed
        broker.start()
        admin.describe_topic(_NAME)
        before_bytes = broker.memory_bytes()
        admin.create_queue(_NAME, _NAME, order=order)
        if state != "delayed":
            _release_all(broker.address)
        wait_until(lambda: admin.describe_queue(_NAME).waiting == _WAITING, pause_s=0.2)
        time.sleep(1.5)  # the leader stores its cursor once a second
        added_mb = (broker.memory_bytes() - before_bytes) / 1e6
        what = f"a million records {state}{', order by key' if order else ''}"
        return [
            Row(f"{what}: added memory", added_mb, "MB", target=at_most(100)),
            Row(f"{what}: restart to first delivery", _restart_s(servers), "s"),
        ]


def memory(_servers: Servers, _repeats: int) -> list[Row]:
    """Measure each kind of waiting once, on its own broker."""
    states = "delayed", "in backoff"
    return [row for state in states for order in (None, "key") for row in _hold(state, order)]


def lateness(servers: Servers, _repeats: int) -> list[Row]:
    """Measure how late jobs run whose due times are in random order."""
    count, lead_s, span_s, draw = 500_000, 8, 30, random.Random(1)

    def feed() -> None:
        first_ms = int((time.time() + lead_s) * 1000)
        with Producer(servers.broker.address, acks=1) as producer:
            for number in range(count):
                due_ms = first_ms + draw.randrange(span_s * 1000)
                headers = [(DELIVER_AT_HEADER, b"%d" % due_ms)]
                producer.submit(members.name, VALUE.pack(number, due_ms / 1000), headers=headers)

    with ExitStack() as stack:
        members = Members(stack, replace(servers.native, batch_size=POLL_RECORDS), 2)
        late_s = members.run(count, feed).lateness_s
    what = f"lateness of {count:,} random delays that end within {span_s} s"
    shares = {"median": 0.5, "p99": 0.99, "maximum": 1}
    return [Row(f"{what}, {key}", percentile(late_s, at) * 1e3, "ms") for key, at in shares.items()]
