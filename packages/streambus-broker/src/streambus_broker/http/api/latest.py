"""GET: look up the latest record of a key."""

from __future__ import annotations

import asyncio
from base64 import b64decode
from functools import partial
from typing import TYPE_CHECKING

from streambus_broker.http.api.batches import partition_of
from streambus_broker.http.api.problems import InvalidRequestError, check_partition, leader_error
from streambus_broker.http.api.rendering import record_bytes, render_record
from streambus_broker.http.memory import no_memory_error
from streambus_broker.requests.meters import BYTES_OUT
from streambus_client import Record
from streambus_protocol import KeyQuery, LookupRequest, LookupResponse

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.http.api.gateway import Gateway
    from streambus_broker.http.api.parameters import Query

_FIRST_HOLD_MS = 1_000
"""How long a leader may hold the first attempt; the next one notices a change of leader."""


async def read_latest(gateway: Gateway) -> bytes:
    """Return the JSON of a key's latest record, which is null if the key is absent.

    Raises:
        RefusedError: The caller may not read the topic, it has no index, or the leader could not
            answer in time.
    """
    key = _key_of(gateway.query)
    gateway.admit(LookupRequest((KeyQuery(gateway.name, 0, key, False),), 0), BYTES_OUT)
    await gateway.retry(partial(gateway.find_topic, create=False))
    record = await gateway.retry(partial(_find, gateway, key, _holds_ms(gateway)))
    if record is None:
        return b'{"record":null}'
    size_bytes = record_bytes(record)
    account = gateway.memory.account
    account.charge("found", size_bytes)
    render = partial(render_record, record, gateway.query["format"])
    text = await gateway.compute(render, size_bytes)
    account.charge("found", 0)  # the response is charged instead
    gateway.counters.records_out += 1
    return b'{"record":%b}' % text


def _key_of(query: Query) -> bytes:
    text: str | None = query["key"]
    if text is not None:
        return text.encode()
    if query["key_base64"] is None:
        raise InvalidRequestError("give key or key_base64")
    try:  # query decoding has turned an unescaped plus sign into a space
        return b64decode(query["key_base64"].replace(" ", "+"), validate=True)
    except ValueError:
        raise InvalidRequestError("key_base64 is not base64") from None


def _holds_ms(gateway: Gateway) -> Iterator[int]:
    """Yield how long the leader may hold each attempt, within ``timeout_ms`` in all.

    The time doubles, because each attempt waits for the transactions that are open when it arrives.
    """
    clock = gateway.node.loop.time
    hold_ms = _FIRST_HOLD_MS
    deadline_s = clock() + gateway.query["timeout_ms"] / 1000
    while True:
        hold_ms = max(0, min(hold_ms, round((deadline_s - clock()) * 1000)))
        yield hold_ms
        hold_ms *= 2


async def _find(gateway: Gateway, key: bytes, holds_ms: Iterator[int]) -> Record | None:
    """Ask the key's leader once."""
    timeout_ms = gateway.query["timeout_ms"]
    try:
        async with asyncio.timeout(timeout_ms / 1000):
            await gateway.memory.account.wait_for_room()
    except TimeoutError:
        raise no_memory_error() from None
    query = _place(gateway, key)
    request = LookupRequest((query,), next(holds_ms))
    leader = gateway.leader_of(query.partition)
    access = gateway.connection.access
    [found] = (await gateway.send(leader, request, LookupResponse, request.wait_max_ms)).records
    if access != gateway.connection.access:  # another broker may learn of a revocation later
        gateway.connection.authorize(request)
    if found.error:
        raise leader_error(found.error, found.detail)
    if found.value is None:
        return None
    position = (gateway.name, query.partition, found.offset, found.timestamp_ms)
    return Record(*position, key, found.value, found.headers)


def _place(gateway: Gateway, key: bytes) -> KeyQuery:
    topic = gateway.topic()
    partition = gateway.query["partition"]
    count = len(topic.partitions)
    if partition is not None:
        check_partition(partition, count)
        return KeyQuery(gateway.name, partition, key, False)
    partitioner = gateway.node.settings.of_topic(topic).partitioner
    partition = 0 if count == 1 else partition_of(key, count, partitioner)
    if partition is None:
        raise InvalidRequestError("this topic places an empty key at random; give partition")
    return KeyQuery(gateway.name, partition, key, True)
