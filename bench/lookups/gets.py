"""Gets of random keys, beside Redis's GET and NATS KV. Every value that returns is checked."""

from __future__ import annotations

import asyncio
import os
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from importlib import import_module
from itertools import cycle
from random import Random
from statistics import median
from time import perf_counter
from typing import TYPE_CHECKING, Any, NamedTuple

import psutil

from bench import servers
from bench.cores import separate_cores
from bench.lookups.targets import ASYNC, BLOCKING, LARGE_BATCHES, TASKS
from bench.report import Row, compare, compare_with_all, interleave
from streambus_client import Admin, AsyncLookup, AsyncProducer, Lookup, Producer

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

_KEYS, _TASKS, _PARTITIONS = 20_000, 64, 6
_PADDING = os.urandom(300)
_CONNECT_S = 0.1
_OURS = "StreamBus"


class Store(NamedTuple):
    """A loaded system: its two kinds of get, and the function that extracts their value."""

    get: Callable[[str], Any] | None
    get_async: Callable[[str], Awaitable[Any]]
    value_of: Callable[[Any], bytes]


def _value(key: str) -> bytes:
    return key.encode() + _PADDING[len(key) :]


def _check(store: Store, key: str, found: Any) -> None:
    if store.value_of(found) != _value(key):
        raise RuntimeError(f"the key {key} has another value than it was given")


async def _load(put: Callable[[str, bytes], Awaitable[Any]], keys: list[str]) -> None:
    async def put_all(own: list[str]) -> None:
        for key in own:
            await put(key, _value(key))

    await asyncio.gather(*(put_all(keys[first::_TASKS]) for first in range(_TASKS)))


async def _open_stores(stack: AsyncExitStack, keys: list[str]) -> dict[str, Store]:
    address = stack.enter_context(servers.broker())
    with Admin(address) as admin, Producer(address) as bulk:
        for topic in ("single", "bulk"):
            admin.create_topic(topic, partitions=_PARTITIONS, config={"key_index": True})
        bulk.submit_many("bulk", list(map(_value, keys)), keys).result()
    async with AsyncProducer(address) as producer:
        await _load(lambda key, value: producer.send("single", value, key=key), keys)
    get = stack.enter_context(Lookup(address)).get
    get_async = (await stack.enter_async_context(AsyncLookup(address))).get

    url = f"redis://{stack.enter_context(servers.redis())}"
    redis = stack.enter_context(import_module("redis").from_url(url))
    redis_async = import_module("redis.asyncio").from_url(url)
    stack.push_async_callback(redis_async.aclose)
    await _load(redis_async.set, keys)

    nats = await import_module("nats").connect(stack.enter_context(servers.nats()))
    stack.push_async_callback(nats.close)
    bucket = await nats.jetstream().create_key_value(bucket="bench", direct=True)
    await _load(bucket.put, keys)

    def value_of(found: Any) -> bytes:
        return found.value

    return {
        _OURS: Store(partial(get, "single"), partial(get_async, "single"), value_of),
        "bulk": Store(partial(get, "bulk"), partial(get_async, "bulk"), value_of),
        "Redis": Store(redis.get, redis_async.get, bytes),
        "NATS": Store(None, bucket.get, value_of),
    }


def _blocking_ms(store: Store, keys: Iterator[str], seconds: float) -> float:
    waits = []
    end_s = perf_counter() + seconds
    while (began_s := perf_counter()) < end_s:
        found = store.get(key := next(keys))
        waits.append(perf_counter() - began_s)
        _check(store, key, found)
    return median(waits) * 1e3


async def _waits(store: Store, keys: Iterator[str], seconds: float, tasks: int) -> list[float]:
    waits = []
    end_s = perf_counter() + seconds

    async def keep_getting() -> None:
        while (began_s := perf_counter()) < end_s:
            found = await store.get_async(key := next(keys))
            waits.append(perf_counter() - began_s)
            _check(store, key, found)

    await asyncio.gather(*(keep_getting() for _ in range(tasks)))
    return waits


def measure(repeats: int, scale: float) -> list[Row]:
    """Measure one get at a time, and then 64."""
    keys = [f"key-{number}" for number in range(int(_KEYS * scale))]
    order = cycle(Random(1).sample(keys, len(keys)))
    seconds = scale
    turns = partial(interleave, repeats=repeats, warm_up=True)
    with asyncio.Runner() as runner, ExitStack() as stack:
        clients = AsyncExitStack()
        stack.callback(lambda: runner.run(clients.aclose()))
        stores = runner.run(_open_stores(clients, keys))

        def async_ms(store: Store) -> float:
            return median(runner.run(_waits(store, order, seconds, 1))) * 1e3

        def rate(store: Store) -> float:
            began_s = perf_counter()
            count = len(runner.run(_waits(store, order, seconds, _TASKS)))
            return count / (perf_counter() - began_s)

        for store in stores.values():  # a client that connects on one core would never spin
            if store.get is not None:
                _blocking_ms(store, order, _CONNECT_S)
        with separate_cores(lambda: psutil.Process().children(recursive=True)):
            blocking = turns(
                {
                    name: partial(_blocking_ms, store, order, seconds)
                    for name, store in stores.items()
                    if store.get is not None
                }
            )
            del stores["bulk"]
            single = turns({name: partial(async_ms, store) for name, store in stores.items()})
            rates = turns({name: partial(rate, store) for name, store in stores.items()})
    return [
        compare(BLOCKING, blocking, "ms", ours=_OURS, baseline="Redis"),
        compare(LARGE_BATCHES, blocking, "ms", ours="bulk", baseline="Redis"),
        *compare_with_all(ASYNC, single, "ms", ours=_OURS),
        *compare_with_all(TASKS, rates, "gets/s", ours=_OURS),
    ]
