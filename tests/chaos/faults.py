"""The faults of a chaos run; each method injects one fault and undoes it.

A method returns once the fault is undone; the caller checks that traffic resumes. A fault is also
undone if its method fails or the run is stopping, so the final checks see a healthy cluster.
"""

from __future__ import annotations

import logging
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING

from streambus_client import Admin, Consumer, Producer, Security
from streambus_protocol import ErrorCode
from tests.broker.raw import RawClient
from tests.chaos import files
from tests.chaos.brokers import out_of_sync
from tests.chaos.health import hides_outage
from tests.chaos.load import TOPIC as LOAD
from tests.chaos.pinned import TOPIC as DEPOSED
from tests.chaos.pinned import Acknowledgements, PinnedClient
from tests.chaos.security import tls_context
from tests.chaos.tools import (
    RIGHT,
    SLOW_DISK_FILE,
    SYSTEM_CALLS,
    FailingCalls,
    WallClock,
    strace_unavailable_reason,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path
    from random import Random

    from tests.chaos.brokers import Brokers
    from tests.chaos.disk import SmallDisk
    from tests.chaos.network import Network
    from tests.chaos.worker_group import WorkerGroup

    Damage = Callable[[Path, Random], str]

PROCESS_FAULTS = ("kill", "kill_two", "kill_all", "pause", "rolling", "unequal_flags")
FILE_FAULTS = (
    "damage", "truncate", "delete", "stale", "kill_all_truncate", "kill_all_delete",
    "kill_all_stale",
)  # fmt: skip
SLOW_FAULTS = ("disk_slow", "all_disks_slow")
NETWORK_FAULTS = ("partition", "cut_off", "one_way", "bridge", "ring", "blip", "loss")
DISK_FAULTS = ("disk_full", "all_disks_full", "power_cut")
CALL_FAULTS = ("io_error",)
CLOCK_FAULTS = ("clock",)
WORKER_FAULTS = ("worker_kill", "worker_pause")
ALL_FAULTS = (
    *PROCESS_FAULTS, *FILE_FAULTS, *SLOW_FAULTS, *NETWORK_FAULTS, *DISK_FAULTS, *CALL_FAULTS,
    *CLOCK_FAULTS, *WORKER_FAULTS,
)  # fmt: skip

_BLIP_S = 0.043
_FULL_S_MIN, _FULL_S_MAX = 5.0, 15.0
_WHOLE_S_MAX = 120.0
_RESPONSE_S_MAX = 30.0
_SLICE_S = 0.1
_LINGER_S = 2.0
"""How long a client stays pinned to a recovered broker, to catch invalid responses."""
_CLOCKS = ("+1h", "-1h", "+1y", "-1y")
_CLOCKS_WITH_TLS = ("+1h", "-1h")
"""Certificates are valid from an hour before they were made: a year's error rightly stops TLS."""
_ODD_SETTINGS = {
    "default_retention_ms": 1_000,
    "default_retention_bytes": 1_024,
    "default_cleanup_policy": "compact",
    "default_delete_retention_ms": 0,
    "default_max_message_bytes": 1_024,
    "default_min_insync_replicas": 1,
    "default_compression": "gzip",
    "default_message_timestamp_type": "append_time",
    "replica_lag_ms_max": 30_000,
    "transaction_timeout_ms": 20_000,
    "leader_balance_ms": 5_000,
    "memtable_bytes": "128KiB",
    "tail_cache_bytes": 0,
}


class Faults:
    """Injects faults into a cluster of real brokers.

    Args:
        brokers: The cluster's operator.
        rng: Chooses the target and duration of each fault.
        network: Its network; None where links cannot fail.
        disks: The small disks, by node id.
        clocks: The wall clocks, by node id; none where they cannot be set.
        pause_s_max: The longest pause and the longest partition.

    Attributes:
        stopping: Set when the run must end; the current fault is then undone at once.
        handed_over: How often a broker with a full disk gave up all the leaderships that it could.
        io_errors: System calls that were made to fail.
        acknowledgements: The records acknowledged by brokers that may have been deposed.
        problems: The failed checks.
        worker_groups: The workers of consumer groups.
    """

    def __init__(
        self,
        brokers: Brokers,
        rng: Random,
        network: Network | None,
        disks: dict[int, SmallDisk],
        clocks: dict[int, WallClock],
        pause_s_max: float,
    ) -> None:
        self.stopping = False
        self.worker_groups: Sequence[WorkerGroup] = ()
        self.handed_over = 0
        self.io_errors = 0
        self.acknowledgements = Acknowledgements()
        self.problems: list[str] = []
        self._brokers = brokers
        self._rng = rng
        self._network = network
        self._disks = disks
        self._clocks = clocks
        self._odd_node: int | None = None
        self._pause_s_max = pause_s_max

    def kinds(self) -> list[str]:
        """The faults that can be made here."""
        kinds = [*PROCESS_FAULTS, *FILE_FAULTS, *SLOW_FAULTS, *WORKER_FAULTS]
        if self._network is not None:
            kinds += NETWORK_FAULTS
        if self._disks:
            kinds += DISK_FAULTS
        if not strace_unavailable_reason():
            kinds += CALL_FAULTS
        if self._clocks:
            kinds += CLOCK_FAULTS
        return kinds

    def inject(self, kind: str) -> str:
        """Inject one fault, undo it, and return its description."""
        method: Callable[[], str] = getattr(self, f"_{kind}")
        return method()

    # --- processes -----------------------------------------------------------------------------

    def _kill(self) -> str:
        node = self._pick_broker()
        self._brokers.kill(node)
        self._hold_fault(self._rng.uniform(0, 4))
        self._brokers.start(node)
        return f"broker {node} killed"

    def _kill_two(self) -> str:
        nodes = self._rng.sample(sorted(self._brokers.servers), 2)
        self._brokers.kill(*nodes)
        try:
            self._hold_fault(self._random_duration_s())
            self._expect("two brokers killed", hides_outage)
        finally:
            order = self._start_in_any_order(nodes)
        return f"two brokers killed, and started in the order {order}"

    def _kill_all(self) -> str:
        self._brokers.kill(*self._brokers.servers)
        order = self._start_in_any_order(sorted(self._brokers.servers))
        return f"all brokers killed at once, and started in the order {order}"

    def _start_in_any_order(self, nodes: Sequence[int]) -> list[int]:
        """The last broker is mostly so late that the others could elect leaders without it."""
        *early, late = order = self._rng.sample(nodes, len(nodes))
        try:
            for node in early:
                self._brokers.start(node)
            self._hold_fault(self._random_duration_s())
            self._brokers.restart_exited()
        finally:
            self._brokers.start(late)
        return order

    def _pause(self) -> str:
        node, for_s = self._pick_likely_leader(), self._random_duration_s()
        with self._pinned(node):
            self._brokers.servers[node].pause()
            try:
                self._hold_fault(for_s)
            finally:
                self._brokers.servers[node].resume()
            time.sleep(_LINGER_S)
        return f"broker {node} paused for {for_s:.1f} s"

    def _worker_kill(self) -> str:
        return self._rng.choice(self.worker_groups).kill(self._hold_fault)

    def _worker_pause(self) -> str:
        return self._rng.choice(self.worker_groups).pause(
            self._hold_fault, self._random_duration_s()
        )

    def _rolling(self) -> str:
        for node in self._brokers.servers:
            self._restart(node)
        return "rolling restart"

    def _restart(self, node: int) -> None:
        self._brokers.stop(node)
        self._brokers.start(node)
        self._expect(f"broker {node} restarted", out_of_sync, _WHOLE_S_MAX)

    def _unequal_flags(self) -> str:
        """One broker gets other settings, and keeps them during the following faults."""
        node = self._pick_broker()
        if self._odd_node not in (None, node):
            self._brokers.configure(self._odd_node, {})
            self._restart(self._odd_node)
        self._odd_node = node
        changes = {key: value for key, value in _ODD_SETTINGS.items() if self._rng.random() < 0.7}
        self._brokers.configure(node, changes)
        self._restart(node)
        return f"broker {node} restarted with {changes}"

    # --- files ---------------------------------------------------------------------------------

    def _damage(self) -> str:
        node = self._pick_broker()
        said = self._lose_data(node, files.flip)
        self._expect(said, out_of_sync, _WHOLE_S_MAX)
        self._restart(node)  # a refusal must come now, not when another broker is damaged
        return said

    def _truncate(self) -> str:
        return self._lose_data(self._pick_broker(), files.truncate)

    def _delete(self) -> str:
        return self._lose_data(self._pick_broker(), files.delete)

    def _stale(self) -> str:
        node = self._pick_broker()
        return self._lose_data(node, self._older_copy(node))

    def _kill_all_truncate(self) -> str:
        return self._kill_all_and_lose_data(self._pick_broker(), files.truncate)

    def _kill_all_delete(self) -> str:
        return self._kill_all_and_lose_data(self._pick_broker(), files.delete)

    def _kill_all_stale(self) -> str:
        node = self._pick_broker()
        return self._kill_all_and_lose_data(node, self._older_copy(node))

    def _older_copy(self, node: int) -> Damage:
        """Copy a broker's trees, or keep an earlier copy; return the damage that reverts to it."""
        folder, server = self._brokers.folder(node), self._brokers.servers[node]
        older = folder / "older"
        if not older.exists() or self._rng.random() < 0.6:
            server.pause()
            try:
                for tree in files.TREES:
                    files.copy_tree(folder / "data" / tree, older / tree)
            finally:
                server.resume()
            self._hold_fault(self._rng.uniform(1, 4))
        return lambda tree, rng: files.revert(tree, older / tree.name, rng)

    def _lose_data(self, node: int, damage: Damage) -> str:
        """One broker loses data in one tree or both, while the others keep running."""
        is_clean = self._rng.random() < 0.3
        (self._brokers.stop if is_clean else self._brokers.kill)(node)
        try:
            said = self._corrupt(node, damage, self._rng.choice((1, 1, 2)))
        finally:
            self._brokers.start(node)
        return f"broker {node} {'stopped' if is_clean else 'killed'}, {said}"

    def _kill_all_and_lose_data(self, node: int, damage: Damage) -> str:
        """Mostly another broker dies earlier, so that a single replica has every record."""
        nodes, before = sorted(self._brokers.servers), ""
        if self._rng.random() < 0.7:
            behind = self._rng.choice([each for each in nodes if each != node])
            self._brokers.kill(behind)
            before = f"broker {behind} and later "
            self._expect(f"broker {behind} killed", self._cannot_write, _WHOLE_S_MAX)
            self._hold_fault(self._rng.uniform(1, 4))
        self._brokers.kill(*nodes)
        try:
            said = self._corrupt(node, damage, 1)
        finally:
            order = self._start_in_any_order(nodes)
        return f"{before}all killed, {said} at broker {node}, started in the order {order}"

    def _corrupt(self, node: int, damage: Damage, tree_count: int) -> str:
        self._brokers.damaged.add(node)
        data = self._brokers.folder(node) / "data"
        trees = self._rng.sample(files.TREES, tree_count)
        said = " and ".join([damage(data / tree, self._rng) for tree in trees])
        logging.getLogger(__name__).warning("at broker %d: %s", node, said)
        return said

    # --- network -------------------------------------------------------------------------------

    def _partition(self) -> str:
        """A broker loses the others and keeps its clients: it must not acknowledge to them."""
        return self._isolate_broker(clients=False)

    def _cut_off(self) -> str:
        return self._isolate_broker(clients=True)

    def _isolate_broker(self, *, clients: bool) -> str:
        node, for_s = self._pick_likely_leader(), self._random_duration_s()
        with self._pinned(node):
            with self._faulty_network() as net:
                net.part([node], clients=clients)
                self._hold_fault(for_s)
            time.sleep(_LINGER_S)
        whom = "everybody" if clients else "the other brokers"
        return f"broker {node} cut from {whom} for {for_s:.1f} s"

    def _one_way(self) -> str:
        node, for_s = self._pick_likely_leader(), self._random_duration_s()
        with self._pinned(node):
            with self._faulty_network() as net:
                net.drop_inbound(node, [net.host(each) for each in net.nodes if each != node])
                self._hold_fault(for_s)
            time.sleep(_LINGER_S)
        return f"broker {node} hears no other broker for {for_s:.1f} s, and is heard"

    def _bridge(self) -> str:
        """Two brokers lose each other, and both keep the third."""
        for_s = self._random_duration_s()
        with self._faulty_network() as net:
            one, other = self._rng.sample(net.nodes, 2)
            net.drop_inbound(one, [net.host(other)])
            net.drop_inbound(other, [net.host(one)])
            self._hold_fault(for_s)
        return f"brokers {one} and {other} lose each other for {for_s:.1f} s"

    def _ring(self) -> str:
        """Each broker hears its neighbour on the left alone; no two hear each other."""
        for_s = self._random_duration_s()
        with self._faulty_network() as net:
            for place, node in enumerate(net.nodes):
                left = net.nodes[place - 1]
                net.drop_inbound(
                    node, [net.host(each) for each in net.nodes if each not in (node, left)]
                )
            self._hold_fault(for_s)
        return f"each broker hears its neighbour alone for {for_s:.1f} s"

    def _blip(self) -> str:
        node = self._pick_broker()
        with self._faulty_network() as net:
            net.part([node], clients=True)
            time.sleep(_BLIP_S)
        return f"broker {node} cut off for {_BLIP_S * 1000:.0f} ms"

    def _loss(self) -> str:
        for_s, percent = self._random_duration_s(), self._rng.randint(1, 50)
        with self._faulty_network() as net:
            for node in net.nodes:
                net.drop_inbound(
                    node, [net.host(each) for each in net.nodes if each != node], percent
                )
            self._hold_fault(for_s)
        return f"{percent} % of the packets between brokers lost for {for_s:.1f} s"

    # --- disks ---------------------------------------------------------------------------------

    def _disk_full(self) -> str:
        """Reads continue, and writes get a retriable error."""
        node, for_s = self._pick_likely_leader(), self._rng.uniform(_FULL_S_MIN, _FULL_S_MAX)
        with self._pinned(node), self._full([node]):
            self._read_while_full([node], for_s)
            state = self._brokers.ask(lambda admin: _states(admin)[node])
        self.handed_over += state == "read_only"
        return f"the disk of broker {node} full for {for_s:.1f} s, which was {state} then"

    def _all_disks_full(self) -> str:
        """Reads and changes of the metadata continue."""
        nodes, for_s = sorted(self._disks), self._rng.uniform(_FULL_S_MIN, _FULL_S_MAX)
        change = {"retention_bytes": self._rng.randrange(1 << 40, 1 << 41)}
        with self._full(nodes):
            self._read_while_full(nodes, for_s)
            self._expect("all disks full", lambda admin: admin.alter_topic(DEPOSED, config=change))
            self._expect("all disks full", self._cannot_read)
            self._expect("all disks full", hides_outage)
        return f"all disks full for at least {for_s:.1f} s"

    @contextmanager
    def _full(self, nodes: Sequence[int]) -> Iterator[None]:
        try:
            for node in nodes:
                self._disks[node].fill()
            yield
        finally:
            for node in nodes:
                self._disks[node].empty()

    def _read_while_full(self, nodes: Sequence[int], for_s: float) -> None:
        ends_s = time.monotonic() + for_s

        def silent(_admin: Admin) -> str | None:
            return None if all(map(self._read_at, nodes)) else "a read gets no response"

        while time.monotonic() < ends_s and not self.stopping:
            self._expect(f"the disks of brokers {nodes} full", silent)
            time.sleep(_SLICE_S * len(nodes))

    def _disk_slow(self) -> str:
        node, for_s = self._pick_broker(), self._rng.uniform(_FULL_S_MIN, _FULL_S_MAX)
        with self._slow([node]):
            self._hold_fault(for_s)
            self._expect(f"the disk of broker {node} slow", self._cannot_write, _WHOLE_S_MAX)
        return f"syncs of 2 s at broker {node} for at least {for_s:.1f} s"

    def _all_disks_slow(self) -> str:
        """The controller dies meanwhile; the others must elect leaders and take writes."""
        said, node = "syncs of 2 s at all brokers", self._pick_broker("controller")
        try:
            with self._slow(sorted(self._brokers.servers)):
                self._hold_fault(self._random_duration_s())
                self._brokers.kill(node)
                self._expect(said, self._cannot_write, _WHOLE_S_MAX)
        finally:
            self._brokers.start(node)
        return f"{said}, and controller {node} killed"

    @contextmanager
    def _slow(self, nodes: Sequence[int]) -> Iterator[None]:
        switches = [self._brokers.folder(node) / SLOW_DISK_FILE for node in nodes]
        try:
            for switch in switches:
                switch.touch()
            yield
        finally:
            for switch in switches:
                switch.unlink(missing_ok=True)

    def _read_at(self, node: int) -> bool:
        """Read from a broker, as from a leader; whether it answered."""
        try:
            with RawClient(self._brokers.servers[node].address, tls=tls_context()) as client:
                answer = client.fetch(LOAD, 0, partition=self._led_by(node), wait_ms=0)
        except OSError:  # on a busy machine
            return False
        if answer.error and not ErrorCode(answer.error).retriable:
            self.problems.append(f"a full disk kept reads away: {answer}")
        return True

    def _led_by(self, node: int) -> int:
        """A partition that a broker leads, or the first."""
        partitions = self._brokers.ask(lambda admin: admin.describe_topic(LOAD).partitions)
        return next((each.partition for each in partitions if each.leader == node), 0)

    def _power_cut(self) -> str:
        """All disks lose their unsynced data, and all brokers end, at once."""
        servers = self._brokers.servers
        for disk in self._disks.values():
            disk.cut_power()
        self._brokers.kill(*servers)
        for node, disk in self._disks.items():
            if not disk.remount():
                self.problems.append(f"the cut took nothing from the disk of broker {node}")
        self._brokers.start(*servers)
        return "power cut everywhere at once"

    # --- system calls and clocks ---------------------------------------------------------------

    def _io_error(self) -> str:
        """One kind of call fails with EIO for some time; then the operator starts it again."""
        node, call = self._pick_likely_leader(), self._rng.choice(SYSTEM_CALLS)
        first, for_s = self._rng.randint(1, 20), self._rng.uniform(1, 5)
        server = self._brokers.servers[node]
        calls = FailingCalls(server.pid, call, first, self._brokers.folder(node) / "strace")
        with self._pinned(node), calls:
            self._hold_fault(for_s)
        failed = calls.failed()
        self.io_errors += failed
        server.resume_and_stop()
        self._brokers.start(node)
        return f"{failed} calls of {call} failed at broker {node}, which was started again"

    def _clock(self) -> str:
        """Set the clock of one broker or of all; sometimes a broker starts under the wrong one."""
        nodes = list(self._clocks) if self._rng.random() < 0.3 else [self._pick_broker()]
        offsets = _CLOCKS if tls_context() is None else _CLOCKS_WITH_TLS
        offset, for_s = self._rng.choice(offsets), self._random_duration_s()
        said = ""
        try:
            for node in nodes:
                self._clocks[node].set(offset)
            WallClock.wait_noticed()
            if self._rng.random() < 0.5:
                self._brokers.servers[nodes[0]].kill()
                self._brokers.start(nodes[0])
                said = f", and broker {nodes[0]} started under it"
            self._hold_fault(for_s)
        finally:
            for node in nodes:
                self._clocks[node].set(RIGHT)
            WallClock.wait_noticed()
        return f"the clock of brokers {nodes} {offset} for {for_s:.1f} s{said}"

    # --- choices -------------------------------------------------------------------------------

    @contextmanager
    def _faulty_network(self) -> Iterator[Network]:
        """The network, which lets everything through again afterwards."""
        network = self._network
        assert network is not None, "kinds() names no fault of a network without one"
        try:
            yield network
        finally:
            network.heal()

    def _hold_fault(self, seconds: float) -> None:
        """Wait for the duration of a fault, or until the run is stopped."""
        ends_s = time.monotonic() + seconds
        while not self.stopping and (left_s := ends_s - time.monotonic()) > 0:
            time.sleep(min(left_s, _SLICE_S))

    def _expect(
        self, said: str, check: Callable[[Admin], str | None], limit_s: float = _RESPONSE_S_MAX
    ) -> None:
        """Let a fault last until a check passes; it is a problem if the limit comes first."""
        found = self._brokers.wait(lambda admin: None if self.stopping else check(admin), limit_s)
        self.problems += [f"{said}: {each}" for each in found]

    def _cannot_write(self, admin: Admin) -> str | None:
        """Write a record once every partition of the load has a leader that responds."""
        if any(each.latest < 0 for each in admin.describe_topic(LOAD).partitions):
            return "a partition has no leader"
        with Producer(self._brokers.address, acks="all", security=Security.chosen()) as producer:
            value = b"probe %d" % time.monotonic_ns()
            self.acknowledgements.kept[value] = producer.send(DEPOSED, value).offset
        return None

    def _cannot_read(self, _admin: Admin) -> str | None:
        address = self._brokers.address
        with Consumer(address, LOAD, start="earliest", security=Security.chosen()) as consumer:
            return None if consumer.poll(1, timeout=10) else "a new consumer gets no record"

    def _pinned(self, node: int) -> PinnedClient:
        """A client that stays with a broker while the context is open."""
        servers = self._brokers.servers
        others = [server.address for other, server in servers.items() if other != node]
        return PinnedClient(self.acknowledgements, servers[node].address, others, node)

    def _pick_likely_leader(self) -> int:
        """The leader that a pinned client can be tried on, or sometimes anybody."""
        if self._rng.random() < 0.3:
            return self._pick_broker()
        node = self._brokers.ask(lambda admin: admin.describe_topic(DEPOSED).partitions[0].leader)
        return node if node in self._brokers.servers else self._pick_broker()

    def _random_duration_s(self) -> float:
        return self._rng.uniform(0.5, self._pause_s_max)

    def _pick_broker(self, whom: str = "") -> int:
        """A leader, the controller, or anybody."""
        whom = whom or self._rng.choice(("leader", "controller", "anybody"))
        nodes = sorted(self._brokers.servers)
        if whom == "anybody":
            return self._rng.choice(nodes)
        if whom == "controller":
            node = self._brokers.ask(lambda admin: admin.cluster().controller)
        else:
            partitions = self._brokers.ask(lambda admin: admin.describe_topic(LOAD).partitions)
            node = self._rng.choice(partitions).leader
        return node if node in nodes else self._rng.choice(nodes)


def _states(admin: Admin) -> dict[int, str]:
    """How every broker stands, by node id."""
    return {each.node_id: each.state for each in admin.describe_cluster().members}
