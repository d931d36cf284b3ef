"""Many TLS connections: memory of each, leaks after 100,000 short ones, and delays to others."""

from __future__ import annotations

import json
import socket
import ssl
import tempfile
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle, islice
from pathlib import Path

from bench.broker.rows import BrokerProcess, running_broker
from bench.report import Row, Sample, at_most
from bench.security.brokers import FLAGS, write_certificates
from streambus_client import Security
from streambus_protocol import ApiKey, HandshakeRequest, encode_frame, encode_message

_HELD = 500
_AT_ONCE = 200
_HANDSHAKES = 4  # clients that shake hands at the same time
_WARM = 50
_GREETING = encode_frame(
    ApiKey.HANDSHAKE, 0, 0, 1, encode_message(HandshakeRequest("bench", "0", None), 0)
)


def _connect(address: str, context: ssl.SSLContext | None) -> socket.socket:
    """Connect, and wait for the answer to a greeting: the broker has done all its part then."""
    host, _, port = address.rpartition(":")
    opened = socket.create_connection((host, int(port)), 60)
    opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if context is not None:
        opened = context.wrap_socket(opened, server_hostname=host)
    opened.sendall(_GREETING)
    if not opened.recv(64 * 1024):
        raise ConnectionError("the broker has turned a connection away")
    return opened


def memory() -> list[Row]:
    """Measure what an open connection keeps, with TLS and without."""
    kept = {}
    for name in ("plain", "TLS"):
        with tempfile.TemporaryDirectory(prefix="streambus-bench-") as folder:
            context = write_certificates(Path(folder)).context() if name == "TLS" else None
            with running_broker(*FLAGS, directory=folder) as broker:
                held = [_connect(broker.address, context) for _ in range(_WARM)]
                before = broker.memory_mb()
                held += [_connect(broker.address, context) for _ in range(_HELD)]
                kept[name] = (broker.memory_mb() - before) * 1024 / _HELD
                for each in held:
                    each.close()
    what = "memory per TLS connection"
    return [Row(what, kept["TLS"], "KiB", "plain", kept["plain"])]


def connection_churn(count: int) -> list[Row]:
    """Open and close many connections; tell how much the broker grows after a warm-up."""
    first = count // 50
    with tempfile.TemporaryDirectory(prefix="streambus-bench-") as folder:
        admin = write_certificates(Path(folder))
        stranger = Security(admin.authority).context()
        stranger.check_hostname, stranger.verify_mode = False, ssl.CERT_NONE  # spares the client
        contexts = cycle([admin.context(), *[stranger] * 9])
        with (
            running_broker(*FLAGS, directory=folder) as broker,
            ThreadPoolExecutor(_HANDSHAKES) as pool,
        ):

            def open_and_close(times: int) -> float:
                for _ in pool.map(
                    lambda each: _connect(broker.address, each).close(), islice(contexts, times)
                ):
                    pass
                return broker.memory_mb()

            before = open_and_close(first)
            grown = open_and_close(count) - before
    what = f"memory growth over {count:,} short TLS connections, after {first:,} for warm-up"
    return [Row(what, grown, "MiB", target=at_most(10))]


def stalls(repeats: int) -> list[Row]:
    """Measure how long the event loop stands still while many clients come at once."""
    late, idle, worked = map(
        Sample, zip(*(_handshake_burst() for _ in range(repeats)), strict=True)
    )
    beyond = Sample(tuple(a - b for a, b in zip(late.values, idle.values, strict=True)))
    what = f"longest loop stall during {_AT_ONCE} TLS handshakes"
    return [
        Row(what, late.median, "ms", "idle process", idle.median, None, "", late, idle),
        Row(
            "longest handshake stall, minus an idle process's",
            beyond.median,
            "ms",
            target=at_most(10),
            sample=beyond,
        ),
        Row(
            "longest handshake stall caused by the loop itself",
            worked.median,
            "ms",
            target=at_most(10),
            sample=worked,
        ),
    ]


def _handshake_burst() -> tuple[float, float, float]:
    """The longest stalls in ms: of the broker, of an idle loop, and by the broker's own work."""
    probe = "bench.broker.probe"
    with tempfile.TemporaryDirectory(prefix="streambus-bench-") as folder:
        context = write_certificates(Path(folder)).context()
        broker = BrokerProcess(folder, module=probe, data=False)
        beside = BrokerProcess("--idle", module=probe, data=False)
        with ThreadPoolExecutor(_AT_ONCE) as pool:
            held = list(pool.map(lambda _: _connect(broker.address, context), range(_AT_ONCE)))
        idle, measured = json.loads(beside.stop()), json.loads(broker.stop())
        for each in held:
            each.close()
    return max(measured["late_ms"]), max(idle["late_ms"]), max(measured["worked_late_ms"])
