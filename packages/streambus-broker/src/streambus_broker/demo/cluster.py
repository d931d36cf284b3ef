"""The demo's cluster: several broker processes; the broker with most leaderships is killed.

`ClusterProcesses` has the interface of `ServerProcess`. After a kill, `start` does not restart the
broker at once: the demo shows that the remaining brokers keep serving. The killed broker is
restarted at the end.
"""

from __future__ import annotations

import contextlib
import random
import socket
import time
from collections import Counter
from typing import TYPE_CHECKING

from streambus_broker.demo.server import BrokerDiedError, ServerProcess
from streambus_client import Admin
from streambus_client.errors import ClientError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from streambus_client import Security

_FORM_TIMEOUT_S = 60.0
_POLL_S = 0.02
_PORTS = range(10_000, 32_768)
_LONG_TIMEOUT_FLAGS = ("--broker-timeout-ms", "6000")
"""A long timeout for busy machines; a killed broker is detected by its closed connections."""


class ClusterProcesses:
    """The broker processes of the demo's cluster.

    Args:
        directory: Where data and logs go.
        addresses: The brokers' addresses, 3 or more; see `local_addresses`.
        topic: The topic whose leaders decide which broker is killed.
        flags: Extra flags for every broker.
        own_flags: Further flags, by node id.
        prefixes: The prefix of each broker's command, by node id.
        security: How to log in at brokers that have certificates.

    Attributes:
        address: The addresses of all brokers, comma-separated.
        started_s: When the brokers were started, or one was killed, on the monotonic clock.
        killed_node: The id of the killed broker; 0 for none.
        servers: The processes by node id.
    """

    def __init__(
        self,
        directory: str,
        addresses: Sequence[str],
        topic: str,
        *,
        flags: Sequence[str] = (),
        own_flags: Mapping[int, Sequence[str]] | None = None,
        prefixes: Mapping[int, Sequence[str]] | None = None,
        security: Security | None = None,
    ) -> None:
        voters = ",".join(f"{node}@{address}" for node, address in enumerate(addresses, 1))
        self.address = ",".join(addresses)
        self.started_s = 0.0
        self.killed_node = 0
        self._topic = topic
        self._security = security
        self.servers = {
            node: ServerProcess(
                f"{directory}/{node}",
                address,
                (
                    *_LONG_TIMEOUT_FLAGS,
                    "--node-id",
                    str(node),
                    "--voters",
                    voters,
                    *flags,
                    *(own_flags or {}).get(node, ()),
                ),
                (prefixes or {}).get(node, ()),
            )
            for node, address in enumerate(addresses, 1)
        }

    def start(self) -> None:
        """Start all brokers and wait for the cluster to form; after a kill, wait for new leaders.

        Raises:
            BrokerDiedError: A broker exited, or the wait timed out.
        """
        if self.killed_node:
            self._wait("a new leader for every partition", self._has_leaders)
            return
        self.started_s = time.monotonic()
        for server in self.servers.values():
            server.launch()
        for server in self.servers.values():
            server.wait_listening()
        self._wait("all brokers", self._is_formed)

    def kill(self) -> None:
        """Send SIGKILL to the broker that leads the most partitions of the topic."""
        with Admin(self.address, security=self._security) as admin:
            leaders = Counter(one.leader for one in admin.describe_topic(self._topic).partitions)
        self.killed_node = leaders.most_common(1)[0][0]
        self.started_s = time.monotonic()
        self.servers[self.killed_node].kill()

    def restart_killed(self) -> bool:
        """Restart the killed broker; return whether all replicas rejoined the ISR."""
        self.servers[self.killed_node].start()
        try:
            self.wait_in_sync()
        except BrokerDiedError:
            return False
        return True

    def wait_in_sync(self, timeout_s: float = _FORM_TIMEOUT_S) -> None:
        """Wait until every replica is in sync.

        Raises:
            BrokerDiedError: The replicas did not catch up.
        """
        self._wait("all replicas in sync", self._is_in_sync, timeout_s)

    def memory_bytes(self) -> int | None:
        """Resident memory of the largest live broker."""
        known = [
            server.memory_bytes()
            for node, server in self.servers.items()
            if node != self.killed_node
        ]
        return max((each for each in known if each is not None), default=None)

    def check(self) -> None:
        """Raise `BrokerDiedError` if a broker has exited unexpectedly."""
        for node, server in self.servers.items():
            if node != self.killed_node:
                server.check()

    def stop(self) -> None:
        """Stop all brokers."""
        for server in self.servers.values():
            server.request_stop()
        for server in self.servers.values():
            server.stop()

    # --- wait conditions -----------------------------------------------------------------------

    def _wait(
        self, what: str, holds: Callable[[Admin], bool], timeout_s: float = _FORM_TIMEOUT_S
    ) -> None:
        deadline_s = time.monotonic() + timeout_s
        with Admin(self.address, security=self._security) as admin:
            while time.monotonic() < deadline_s:
                with contextlib.suppress(ClientError):
                    if holds(admin):
                        return
                time.sleep(_POLL_S)
        raise BrokerDiedError(f"timed out after {timeout_s:g} s waiting for {what}")

    def _is_formed(self, admin: Admin) -> bool:
        return len(admin.cluster().brokers) == len(self.servers)

    def _has_leaders(self, admin: Admin) -> bool:
        partitions = admin.describe_topic(self._topic).partitions
        return all(one.leader not in (-1, self.killed_node) for one in partitions)

    def _is_in_sync(self, admin: Admin) -> bool:
        partitions = admin.describe_topic(self._topic).partitions
        return all(set(one.in_sync) == set(one.replicas) for one in partitions)


def local_addresses(count: int, consecutive: int = 1) -> list[str]:
    """Return local addresses with free ports, each the first of ``consecutive`` free ones.

    The ports are below the ephemeral port range (Linux: 32768 and up). So no outgoing connection
    takes a port before its broker has started, or while it restarts. The ports are reserved for a
    minute, so other calls on this machine do not return them.
    """
    choice = random.SystemRandom()
    with contextlib.ExitStack() as stack:
        addresses: list[str] = []
        while len(addresses) < count:
            first = choice.choice(_PORTS)
            with contextlib.suppress(OSError):  # a port is in use
                for port in range(first, first + consecutive):
                    probe = stack.enter_context(contextlib.closing(socket.socket()))
                    probe.bind(("127.0.0.1", port))
                    _reserve(probe)
                addresses.append(f"127.0.0.1:{first}")
        return addresses


def _reserve(probe: socket.socket) -> None:
    """Reserve a port by leaving a connection to it in TIME_WAIT.

    Only a socket with SO_REUSEADDR can then bind the port. Brokers set that option, but the search
    for free ports does not.
    """
    probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    probe.listen()
    with socket.create_connection(probe.getsockname()):
        probe.accept()[0].close()  # this socket closes first, so it enters TIME_WAIT
