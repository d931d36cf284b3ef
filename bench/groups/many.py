"""A broker with ten thousand members: processor time, memory, and how long it takes them to join.

They are in many groups of ten, or all in one.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from functools import partial
from typing import NamedTuple, cast

from bench.report import Row, at_most
from streambus_broker.demo.server import ServerProcess
from streambus_client import Admin
from streambus_client._consumer.membership import ClaimState, Membership
from streambus_protocol import (
    ApiKey,
    ErrorResponse,
    FrameDecoder,
    FrameFlags,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    HandshakeRequest,
    decode_message,
    encode_frame,
    encode_message,
)

MEMBERS = 10
PER_CONNECTION = 50
JOIN_S = 120.0
MEASURE_S = 15.0
SETTLE_S = 5.0
_TICKS = os.sysconf("SC_CLK_TCK")


class GroupCost(NamedTuple):
    """Seconds until all members had joined, and what the broker took after that."""

    join_s: float
    core_share: float
    more_bytes: int


def rows(groups: int) -> list[Row]:
    """The members in groups of ten, then in one."""
    what = f"{groups:,} groups of {MEMBERS} members"
    share = groups / 1000  # the targets are for 10,000 members
    several = _run_case(groups, MEMBERS)
    one = _run_case(1, groups * MEMBERS)
    return [
        Row(f"{what}: broker CPU", 100 * several.core_share, "%", target=at_most(15 * share)),
        Row(f"{what}: memory", several.more_bytes / 2**20, "MiB", target=at_most(30 * share)),
        Row(f"{what}: join time", several.join_s, "s"),
        Row(f"one group of {groups * MEMBERS:,} members: join time", one.join_s, "s"),
        Row(f"one group of {groups * MEMBERS:,} members: broker CPU", 100 * one.core_share, "%"),
    ]


def _run_case(groups: int, members: int) -> GroupCost:
    with tempfile.TemporaryDirectory(prefix="streambus-bench-") as directory:
        server = ServerProcess(directory)
        server.start()
        try:
            with Admin(server.address) as admin:
                admin.create_topic("bench", partitions=MEMBERS)
                admin.reset_group("first", {})  # has the coordination log made
            time.sleep(SETTLE_S)  # it still loads what starting did not wait for
            before_s, before_bytes = _cpu_s(server.pid), server.memory_bytes() or 0
            time.sleep(SETTLE_S)
            idle = (_cpu_s(server.pid) - before_s) / SETTLE_S
            join_s, busy = asyncio.run(_measure(server, groups, members))
            return GroupCost(join_s, busy - idle, (server.memory_bytes() or 0) - before_bytes)
        finally:
            server.stop()


def _cpu_s(pid: int) -> float:
    with open(f"/proc/{pid}/stat", encoding="ascii") as file:
        fields = file.read().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / _TICKS


async def _measure(server: ServerProcess, groups: int, members: int) -> tuple[float, float]:
    return await _MemberPool(server, groups, members).measure()


class _MemberPool:
    """Members that do nothing but belong to their groups, many on each connection.

    They are the client's own memberships over bare frames: ten thousand whole clients would need
    more processor time than the broker that is measured.
    """

    def __init__(self, server: ServerProcess, groups: int, members: int) -> None:
        self.per_group = members
        self.loop = asyncio.get_running_loop()
        self._server = server
        self._all = range(groups * members)
        self._outside = set(self._all)
        self._reading: set[tuple[str, int]] = set()
        self._wanted = groups * MEMBERS  # each group reads as many partitions
        self._joined = asyncio.Event()

    async def measure(self) -> tuple[float, float]:
        """Seconds until all have joined, and the share of a core that the broker takes then."""
        host, _, port = self._server.address.rpartition(":")
        began = time.monotonic()
        for first in self._all[::PER_CONNECTION]:
            members = _Members(self, self._all[first : first + PER_CONNECTION])
            await self.loop.create_connection(partial(_identity, members), host, int(port))
        await asyncio.wait_for(self._joined.wait(), JOIN_S)
        join_s = time.monotonic() - began
        await asyncio.sleep(4)
        before_s, began = _cpu_s(self._server.pid), time.monotonic()
        await asyncio.sleep(MEASURE_S)
        return join_s, (_cpu_s(self._server.pid) - before_s) / (time.monotonic() - began)

    def answered(self, number: int, membership: Membership) -> None:
        """Record a member's state."""
        for claim in membership.gained():
            self._reading.add((membership.group, claim.where.partition))
            claim.state = ClaimState.READ
        for claim in membership.ready_to_revoke():
            membership.release(claim)
        self._outside.discard(number)
        if not self._outside and len(self._reading) == self._wanted:
            self._joined.set()


def _identity(members: _Members) -> _Members:
    return members


class _Members(asyncio.Protocol):
    """The members on one connection; the number of each is the correlation id of its requests."""

    def __init__(self, crowd: _MemberPool, numbers: range) -> None:
        self._crowd = crowd
        self._numbers = numbers
        self._decoder = FrameDecoder()
        self._members: dict[int, Membership] = {}
        self._sent: dict[int, tuple[GroupHeartbeatRequest, float]] = {}
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Introduce this client."""
        self._transport = cast("asyncio.Transport", transport)
        hello = encode_message(HandshakeRequest("bench", "0", None), 0)
        self._transport.write(encode_frame(ApiKey.HANDSHAKE, 0, 0, 0, hello))

    def data_received(self, data: bytes) -> None:
        """Let each answered member continue."""
        for frame in self._decoder.receive(data):
            if frame.api == ApiKey.HANDSHAKE:
                for number in self._numbers:
                    self._begin(number)
                continue
            number = frame.correlation_id
            if frame.flags & FrameFlags.ERROR:
                raise RuntimeError(decode_message(ErrorResponse, frame.body, frame.version))
            answer = decode_message(GroupHeartbeatResponse, frame.body, frame.version)
            membership = self._members[number]
            membership.on_response(self._sent[number][0], answer, self._sent[number][1])
            self._crowd.answered(number, membership)
            self._send_heartbeat(number)

    def _begin(self, number: int) -> None:
        self._members[number] = membership = Membership(
            f"group {number // self._crowd.per_group}", name=None, client_id="bench", rack=None,
            draw_id=lambda: f"member {number}", handler_timeout_s=1e9,
        )  # fmt: skip
        membership.topics = ("bench",)
        self._send_heartbeat(number)

    def _send_heartbeat(self, number: int) -> None:
        now = self._crowd.loop.time()
        request = self._members[number].request(now)
        self._sent[number] = request, now
        body = encode_message(request, 0)
        self._transport.write(encode_frame(ApiKey.GROUP_HEARTBEAT, 0, 0, number, body))
