"""The fast paths: a request that repeats the previous one is served without full decoding.

A client that produces or fetches one record at a time sends the same bytes again and again. Only
the batch or the offset differs. Once such a request has passed the pipeline, the connection caches
the result of the checks. A changed access rule changes `DataServer.access_version`, which
invalidates every cached result, so the new rule applies to the next request.

Tests check that the fast paths and the pipeline produce the same responses.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgpack

from streambus_protocol import (
    FetchRequest,
    ProduceRequest,
    ProtocolError,
    decode_message,
    plain_fetched,
    plain_produced,
)

if TYPE_CHECKING:
    from streambus_broker.coordinators.service import CoordinatorService
    from streambus_broker.log.partition import PartitionLog
    from streambus_broker.network.calls import Call
    from streambus_broker.network.connection import Connection
    from streambus_broker.partitions.replica import Replica
    from streambus_broker.requests.pipeline import Serve

_COPY_BYTES_MAX = 4096
_BIN_8, _BIN_16, _BIN_32 = 0xC4, 0xC5, 0xC6
_UINT_64 = b"\xcf"
_HEARTBEAT_BYTES_MAX = 1024
_HEARTBEAT_TAILS = {0: (), 1: ((),)}
"""The fields after ``wait_max_ms`` in each version, if the member reports no slow records."""
_INT_64 = 1 << 63


class ProduceFastPath:
    """The cached prefix of a connection's last single-partition produce request.

    Attributes:
        prefix: The request's bytes before the batch: topic, partition, acks, timeout.
        version: The version of the request.
        access_version: The server's access version when the request was authorized.
        principal: The caller that was authorized.
        replica: The partition.
        acks: The requested acknowledgement level.
        timeout_ms: How long the request may wait.
    """

    __slots__ = (
        "access_version",
        "acks",
        "prefix",
        "principal",
        "replica",
        "size",
        "timeout_ms",
        "to_response",
        "version",
    )

    def __init__(
        self, prefix: bytes, call: Call, replica: Replica, request: ProduceRequest
    ) -> None:
        self.prefix = prefix
        self.size = len(prefix)
        self.version = call.version
        self.access_version = call.connection.server.access_version
        self.principal = call.connection.principal
        self.to_response = plain_produced(call.version).frame
        self.replica = replica
        self.acks = request.acks
        self.timeout_ms = request.timeout_ms


def cache_produce(call: Call, request: ProduceRequest, replica: Replica) -> None:
    """Cache the prefix of a single-batch request, if the batch is its last field."""
    if not call.body or not call.connection.server.uses_fast_paths or call.meter is not None:
        return
    batch = request.partitions[0].batch
    size = len(batch)
    header_bytes = 2 if size < 1 << 8 else 3 if size < 1 << 16 else 5
    prefix = call.body[: len(call.body) - size - header_bytes]
    last = read_trailing_batch(call.body, len(prefix))
    # Not `last == batch`: a memoryview compares byte by byte, for milliseconds.
    if last is not None and len(last) == size and call.body.endswith(batch):
        call.connection.produce_fast_path = ProduceFastPath(prefix, call, replica, request)


def read_trailing_batch(body: bytes, start: int) -> bytes | memoryview | None:
    """Read the msgpack binary value at ``start``; return None unless it ends the body.

    A short value is copied, which is cheaper than creating a view.
    """
    type_byte = body[start] if start + 1 < len(body) else 0
    if type_byte == _BIN_8:
        rest = body[start + 2 :]
        return rest if body[start + 1] == len(rest) else None
    if type_byte == _BIN_16:
        begin = start + 3
    elif type_byte == _BIN_32:
        begin = start + 5
    else:
        return None
    size = len(body) - begin
    if int.from_bytes(body[start + 1 : begin], "big") != size:
        return None
    return body[begin:] if size <= _COPY_BYTES_MAX else memoryview(body)[begin:]


class FetchFastPath:
    """A connection's last single-partition fetch, cached to serve repeats at other offsets.

    Used only if the response would contain records, and the consumer would not be redirected to
    another replica.

    Attributes:
        head: The request's bytes before the offset.
        tail: The request's bytes after the offset.
        size: Length of the whole request.
        version: The version of the request.
        access_version: The server's access version when the request was authorized.
        principal: The caller that was authorized.
        log: The partition.
        leader_epoch: The leader epoch that the consumer knows; -1 for any.
        bytes_min: The minimum response size; the fetch waits while fewer bytes are available.
        bytes_max: The size limit of the response; the first batch may exceed it.
        rack: The consumer's rack; None if it reads from leaders.
    """

    __slots__ = (
        "access_version",
        "at",
        "bytes_max",
        "bytes_min",
        "head",
        "leader_epoch",
        "log",
        "principal",
        "rack",
        "size",
        "tail",
        "to_response",
        "version",
    )

    def __init__(
        self, head: bytes, tail: bytes, call: Call, log: PartitionLog, request: FetchRequest
    ) -> None:
        [wanted] = request.partitions
        self.head = head
        self.tail = tail
        self.at = len(head)
        self.size = len(head) + 8 + len(tail)
        self.version = call.version
        self.access_version = call.connection.server.access_version
        self.principal = call.connection.principal
        self.to_response = plain_fetched(call.version)
        self.log = log
        self.leader_epoch = wanted.leader_epoch
        self.bytes_min = request.bytes_min
        self.bytes_max = min(request.bytes_max, wanted.bytes_max)
        self.rack = request.rack


def cache_fetch(
    call: Call, request: FetchRequest, log: PartitionLog, previous: FetchFastPath | None
) -> None:
    """Cache a single-partition fetch, if its offset can be located unambiguously."""
    if not call.body or not call.connection.server.uses_fast_paths or call.meter is not None:
        return
    [wanted] = request.partitions
    body = call.body
    head, mark, tail = body.partition(_UINT_64 + wanted.offset.to_bytes(8, "big", signed=True))
    if not mark:
        return
    head += _UINT_64
    verified = previous and (previous.head, previous.tail, previous.version)
    if verified == (head, tail, call.version) or _surrounds_offset(head, tail, call, request):
        call.connection.fetch_fast_path = FetchFastPath(head, tail, call, log, request)


def _surrounds_offset(head: bytes, tail: bytes, call: Call, request: FetchRequest) -> bool:
    [wanted] = request.partitions
    other = wanted._replace(offset=wanted.offset ^ 1)
    changed = head + other.offset.to_bytes(8, "big", signed=True) + tail
    try:
        found = decode_message(FetchRequest, changed, call.version)
    except ProtocolError:
        return False
    return found == request._replace(partitions=(other,))


def heartbeat_fast_path(coordinators: CoordinatorService, serve: Serve) -> Serve:
    """Wrap the GROUP_HEARTBEAT handler in a fast path for members of a stable group.

    Nearly all heartbeats repeat the previous one, apart from the sequence number and busy time. The
    checks of the first heartbeat stay valid until the access rules, the principal, or the group's
    members or assignment change.
    """

    def quick(
        connection: Connection, version: int, correlation_id: int, body: bytes
    ) -> bytes | None:
        try:
            fields = len(body) <= _HEARTBEAT_BYTES_MAX and msgpack.unpackb(body, use_list=False)
        except (ValueError, TypeError, msgpack.UnpackException):
            fields = None
        if (
            type(fields) is tuple
            and len(fields) >= 16
            and fields[16:] == _HEARTBEAT_TAILS.get(version)
        ):
            group, _, member_id, sequence = fields[:4]
            busy_ms = fields[14]
            if (
                type(group) is type(member_id) is str
                and type(sequence) is type(busy_ms) is int
                and sequence < _INT_64
                and busy_ms < _INT_64
                and connection.ready
            ):
                coordinator = coordinators.latest_for_group(group)
                if coordinator and coordinator.repeat(connection, version, correlation_id, fields):
                    return None
        return serve(connection, version, correlation_id, body)

    return quick
