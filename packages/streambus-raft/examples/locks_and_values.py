"""A replicated dictionary with a lock service: three processes, TLS between them, one is killed.

    python locks_and_values.py                 the demonstration; needs the openssl command
    python locks_and_values.py serve NODE DIRECTORY PORT,PORT,PORT PORT,PORT,PORT [first]

A node speaks Raft on its first port. On its second one it takes JSON lines, such as
``["set", "colour", "red"]``, and answers ``{"ok": ...}`` or ``{"error": ...}``. ``first`` founds
the cluster: without it a node whose disk was emptied refuses to start.
"""

from __future__ import annotations

import json
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import anyio
from anyio.streams.buffered import BufferedByteReceiveStream

from streambus_raft import Config, FileLogStorage, NodeId, RaftServer, TcpTransport
from streambus_raft.errors import RaftError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from anyio.abc import SocketStream


class LocksAndValues:
    """The replicated state. A command is a JSON list: time, operation, arguments.

    No clock is read here: all nodes must come to the same state. The node that takes a request
    puts its time into the command, and a lock ends by the latest time that any command carried.
    """

    def __init__(self) -> None:
        self.values: dict[str, Any] = {}
        self.locks: dict[str, tuple[str, int, float]] = {}  # name: (owner, token, end)
        self.token = 0
        self.now = 0.0

    def apply(self, index: int, commands: Sequence[bytes]) -> list[Any]:  # noqa: ARG002 - not needed
        """Apply commands; a rejection is returned as a result, never raised."""
        return [self._try_apply(command) for command in commands]

    def _try_apply(self, command: bytes) -> Any:
        try:
            return self._apply(*json.loads(command))
        except (TypeError, ValueError, OverflowError, RecursionError) as exc:
            return ValueError(f"invalid command: {exc}")  # raised to the proposer alone

    def _apply(self, now: float, operation: str, *arguments: Any) -> Any:
        self.now = max(self.now, now)
        # Check types before any change: a snapshot would turn the key 1 into "1".
        match operation, *arguments:
            case "lock", str(name), str(owner), int() | float() as seconds if seconds >= 0:
                return self._lock(name, owner, float(seconds))
            case "unlock", str(name), int(token):
                return self._unlock(name, token)
            case "set", str(), value, *_ if is_shallow(value):
                return self._set(*arguments)
        raise ValueError("use lock NAME OWNER SECONDS, unlock NAME TOKEN or set KEY VALUE")

    def _lock(self, name: str, owner: str, seconds: float) -> int | None:
        """Acquire or renew a lock; return its fencing token, or None if another owner holds it."""
        holder, token, end = self.locks.get(name, ("", 0, 0.0))
        if end <= self.now:
            self.token = token = self.token + 1  # a new holder: every earlier token is void
        elif holder != owner:
            return None
        self.locks[name] = (owner, token, self.now + seconds)
        return token

    def _unlock(self, name: str, token: int) -> bool:
        if not self._holds(name, token):
            return False
        del self.locks[name]
        return True

    def _holds(self, name: str, token: int) -> bool:
        return name in self.locks and self.locks[name][1] == token

    def _set(self, key: str, value: Any, lock: str | None = None, token: int = 0) -> bool:
        """Set a value; if a lock is named, the token must be that lock's current token."""
        if lock is not None and not self._holds(lock, token):
            return False
        self.values[key] = value
        return True

    def query(self, key: str) -> Any:
        """Look a value up."""
        return self.values.get(key)

    def snapshot(self) -> Iterable[bytes]:
        """Encode the whole state, now: commands continue while the bytes are written."""
        return [json.dumps([self.values, self.locks, self.token, self.now]).encode()]

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the whole state."""
        self.values, locks, self.token, self.now = json.loads(b"".join(chunks))
        self.locks = {name: tuple(lock) for name, lock in locks.items()}


def is_shallow(value: Any, levels: int = 32) -> bool:
    """Whether a JSON value is nested little enough that a snapshot can certainly encode it."""
    if not isinstance(value, list | dict):
        return True
    parts = value.values() if isinstance(value, dict) else value
    return levels > 0 and all(is_shallow(each, levels - 1) for each in parts)


def tls_context(directory: str, protocol: int) -> ssl.SSLContext:
    """Build an mTLS context that presents and requires the certificate in ``directory``."""
    context = ssl.SSLContext(protocol)
    context.load_cert_chain(f"{directory}/cert.pem", f"{directory}/key.pem")
    context.load_verify_locations(f"{directory}/cert.pem")
    context.check_hostname = False  # all nodes share one certificate, whatever their names
    context.verify_mode = ssl.CERT_REQUIRED
    return context


async def serve(
    node: int, directory: str, raft_ports: list[int], client_ports: list[int], *, first: bool
) -> None:
    """Run one node until the process is killed."""
    addresses = {peer: ("127.0.0.1", port) for peer, port in enumerate(raft_ports, 1)}
    server = RaftServer(
        node,
        peers=addresses,
        state_machine=LocksAndValues(),
        storage=FileLogStorage(f"{directory}/{node}", node_id=node),
        transport=TcpTransport(
            node,
            listen=addresses[node],
            peers=addresses,
            server_ssl=tls_context(directory, ssl.PROTOCOL_TLS_SERVER),
            client_ssl=tls_context(directory, ssl.PROTOCOL_TLS_CLIENT),
        ),
        config=Config(node_id=NodeId(node), tick_seconds=0.05),
        forward=True,  # a follower forwards proposals to the leader
        bootstrap=first,
    )

    async def handle(stream: SocketStream) -> None:
        async with stream:
            lines = BufferedByteReceiveStream(stream)
            with suppress(anyio.IncompleteRead, anyio.DelimiterNotFound, anyio.BrokenResourceError):
                while True:
                    line = await lines.receive_until(b"\n", 65536)
                    await stream.send(json.dumps(await answer(line)).encode() + b"\n")

    async def answer(line: bytes) -> dict[str, Any]:
        try:
            request = json.loads(line)
            with anyio.fail_after(5):
                if request[0] == "get":
                    return {"ok": await server.read(request[1])}
                if request[0] == "who":
                    return {"ok": server.leadership.leader}
                # A session retries when leadership changes; the command is applied once.
                command = json.dumps([time.time(), *request]).encode()
                return {"ok": await session.propose(command)}
        except (RaftError, TimeoutError, ValueError, TypeError, LookupError, RecursionError) as exc:
            return {"error": f"{type(exc).__name__}: {exc}"}

    async with server:
        session = await server.open_session()
        listener = await anyio.create_tcp_listener(
            local_host="127.0.0.1", local_port=client_ports[node - 1]
        )
        await listener.serve(handle)


def ask(ports: Iterable[int], *request: Any) -> Any:
    """Try the nodes in turn until one responds, for up to 60 seconds."""
    deadline = time.monotonic() + 60
    while True:
        for port in ports:
            try:
                with socket.create_connection(("127.0.0.1", port), timeout=6) as connection:
                    connection.sendall(json.dumps(request).encode() + b"\n")
                    reply = json.loads(connection.makefile().readline() or '{"error": "closed"}')
                if "error" not in reply:
                    return reply["ok"]
                problem = reply["error"]
            except OSError as exc:
                problem = repr(exc)
        if time.monotonic() > deadline:
            raise TimeoutError(f"no node has answered {request}: {problem}")
        time.sleep(0.02)


def make_certificate(directory: str) -> None:
    """Create the nodes' shared certificate, valid for two days."""
    command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2"]
    command += ["-keyout", f"{directory}/key.pem", "-out", f"{directory}/cert.pem"]
    subprocess.run([*command, "-subj", "/CN=raft"], check=True, capture_output=True)  # noqa: S603 - no input from outside


def free_ports(count: int) -> list[int]:
    """Find unused ports."""
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports: list[int] = [each.getsockname()[1] for each in sockets]
    for each in sockets:
        each.close()
    return ports


def demonstrate() -> None:
    """Start three processes, take a lock, kill the leader, continue under the lock."""
    ports = free_ports(6)
    raft_ports, client_ports = ports[:3], ports[3:]

    with tempfile.TemporaryDirectory() as directory:
        make_certificate(directory)

        def start(node: int, *more: str) -> subprocess.Popen[bytes]:
            lists = [",".join(map(str, each)) for each in (raft_ports, client_ports)]
            command = [sys.executable, __file__, "serve", str(node), directory, *lists, *more]
            return subprocess.Popen(command)  # noqa: S603 - this very file

        processes = {node: start(node, "first") for node in (1, 2, 3)}
        try:
            token = ask(client_ports, "lock", "printer", "ann", 600)
            assert ask(client_ports, "lock", "printer", "bob", 600) is None
            assert ask(client_ports, "set", "job", "page 1", "printer", token)
            leader = ask(client_ports, "who")
            print(f"ann holds the lock with token {token}; node {leader} leads")

            processes[leader].send_signal(signal.SIGKILL)
            processes[leader].wait()
            others = [port for node, port in enumerate(client_ports, 1) if node != leader]
            began = time.monotonic()
            assert ask(others, "set", "job", "page 2", "printer", token)
            gap = time.monotonic() - began
            print(f"killed node {leader}; ann's next write was acknowledged after {gap:.2f} s")

            assert ask(others, "unlock", "printer", token)
            newer = ask(others, "lock", "printer", "bob", 600)
            assert not ask(others, "set", "job", "page 3", "printer", token)
            print(f"bob holds the lock with token {newer}; ann's late write was refused")

            processes[leader] = start(leader)
            assert ask([client_ports[leader - 1]], "get", "job") == "page 2"
            print(f"node {leader} is back and knows what it missed")
        finally:
            for process in processes.values():
                process.kill()
                process.wait()


if __name__ == "__main__":
    if sys.argv[1:2] == ["serve"]:
        own, for_clients = ([int(port) for port in text.split(",")] for text in sys.argv[4:6])
        first = sys.argv[6:] == ["first"]
        anyio.run(partial(serve, int(sys.argv[2]), sys.argv[3], own, for_clients, first=first))
    else:
        demonstrate()
