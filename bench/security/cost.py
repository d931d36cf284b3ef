"""The same work with TLS and without, and a verdict that was given before."""

from __future__ import annotations

import time
import timeit
from contextlib import ExitStack
from functools import partial
from itertools import count
from typing import TYPE_CHECKING

from bench.bench_versions import NOT_SLOWER, both_versions
from bench.client import servers
from bench.client.latency import TOPIC, VALUE, median_us
from bench.report import (
    Row,
    Sample,
    at_most,
    compare,
    interleave,
    ratio_at_least,
    ratio_at_most,
)
from bench.security.brokers import tls_broker
from streambus_broker.controller.grants import parse_grant
from streambus_broker.controller.state import ClusterState
from streambus_broker.network.connection import Connection
from streambus_broker.network.server import DataServer
from streambus_broker.requests.authorizer import GrantAuthorizer, Operation, Resource
from streambus_broker.security.principal import Principal
from streambus_client import Admin, Consumer, Producer

if TYPE_CHECKING:
    from streambus_client import Security

_BEFORE = "2e3f62b7"
_COLUMN = 10_000
_VERDICTS = 100_000
_numbers = count()
Place = tuple[str, "Security | None"]


def without_certificates(repeats: int) -> list[Row]:
    """Measure plain loopback beside the last version that had no security."""
    rows = []
    with both_versions(_BEFORE, None) as sides:
        for name, what in (
            ("send", "plaintext send acks=1"),
            ("fetch", "plaintext fetch of one record"),
        ):
            contenders = {
                key: partial(one_core.measure, name) for key, (_, one_core) in sides.items()
            }
            found = interleave(contenders, repeats=repeats)
            rows.append(
                compare(
                    f"{what}, one core",
                    found,
                    "µs",
                    ours="this",
                    baseline=_BEFORE,
                    target=NOT_SLOWER,
                    note="p50",
                )
            )
    return rows


def round_trips(repeats: int, sends: int) -> list[Row]:
    """Measure a ``send`` with both sides on one core."""
    with servers.one_core(), ExitStack() as stack:
        places: dict[str, Place] = {
            "plain": (stack.enter_context(servers.broker()), None),
            "TLS": stack.enter_context(tls_broker()),
        }
        contenders = {}
        for name, (address, security) in places.items():
            with Admin(address, security=security) as admin:
                admin.create_topic(TOPIC)
            producer = stack.enter_context(Producer(address, acks=1, security=security))
            contenders[name] = partial(median_us, partial(producer.send, TOPIC, VALUE), sends)
        found = interleave(contenders, repeats=repeats, warm_up=True)
    what = "send acks=1 over TLS, one core"
    return [
        compare(
            what, found, "µs", ours="TLS", baseline="plain", target=ratio_at_most(3), note="p50"
        )
    ]


def bulk(repeats: int, records: int) -> list[Row]:
    """Measure many records, there and back."""
    with ExitStack() as stack:
        places: dict[str, Place] = {
            "plain": (stack.enter_context(servers.broker()), None),
            "TLS": stack.enter_context(tls_broker()),
        }
        topics = dict.fromkeys(places, "")

        def produce(name: str) -> float:
            address, security = places[name]
            topic = topics[name] = f"bulk-{next(_numbers)}"
            with Admin(address, security=security) as admin:
                admin.create_topic(topic)
            with Producer(address, acks=1, security=security) as producer:
                producer.send(topic, VALUE)
                began_s = time.perf_counter()
                for _ in range(records // _COLUMN):
                    producer.submit_many(topic, [VALUE] * _COLUMN)
                producer.flush()
                return records / (time.perf_counter() - began_s)

        def consume(name: str) -> float:
            address, security = places[name]
            seen = 0
            with Consumer(address, topics[name], start="earliest", security=security) as consumer:
                consumer.positions()
                began_s = time.perf_counter()
                for columns in consumer.batches():
                    seen += len(columns.values)
                    if seen >= records:
                        break
                return seen / (time.perf_counter() - began_s)

        produced = interleave({name: partial(produce, name) for name in places}, repeats=repeats)
        consumed = interleave({name: partial(consume, name) for name in places}, repeats=repeats)
    return [
        compare(what, found, "records/s", ours="TLS", baseline="plain", target=ratio_at_least(0.5))
        for what, found in (
            ("produce over TLS, batched", produced),
            ("consume over TLS, as columns", consumed),
        )
    ]


def authorization_cost(repeats: int) -> list[Row]:
    """Time the authorisation of a request that was allowed before."""
    state = ClusterState()
    state.grants = {"bob": tuple(parse_grant(f"write topic-{number}") for number in range(100))}
    rules = GrantAuthorizer("d", state)
    connection = object.__new__(Connection)
    connection.server = object.__new__(DataServer)  # only its access version is read
    connection.server.access_version = 0
    connection.principal, connection.permission_cache = Principal("d", "user", "bob"), frozenset()
    asked = connection, Operation.WRITE, Resource("topic", "topic-99")
    timer = timeit.Timer(
        "authorise(connection, operation, resource)",
        globals=dict(zip(("connection", "operation", "resource"), asked, strict=True))
        | {"authorise": rules.authorise},
        timer=time.process_time,
    )
    times = [min(timer.repeat(5, _VERDICTS)) / _VERDICTS * 1e6 for _ in range(repeats)]
    sample = Sample(tuple(times))
    what = "cached authorization check, outside the fast paths"
    return [Row(what, sample.median, "µs", target=at_most(0.2), sample=sample)]
