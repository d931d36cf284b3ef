"""A simulated cluster for a program's own tests: see `streambus_broker.testing`."""

from __future__ import annotations

import asyncio
from random import Random
from typing import TYPE_CHECKING, Any, TypeVar

from streambus_broker.broker import Broker
from streambus_broker.config import BrokerConfig
from streambus_broker.quorum.bootstrap import JoinError
from streambus_broker.testing.bucket import SimulatedBucket
from streambus_broker.testing.loop import SimulationError
from streambus_broker.testing.machine import Machine
from streambus_broker.testing.world import Simulation

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable

    from streambus_broker.testing.loop import SimulatedProcess
    from streambus_broker.testing.network import Faults

_ResultT = TypeVar("_ResultT")

PORT = 9092
_PROGRAM_HOST = "10.0.1.1"
_BROKER_TIMEOUT_MS = 1000
_SYNC_S_MAX = 0.002
_RETRY_S = 0.2
_READY_S = 30.0
_POLL_INTERVAL_S = 0.02
_FAULT_S_MAX = 2.0


class SimulatedCluster:
    """A cluster that runs under virtual time, together with the programs under test.

    Args:
        seed: Determines all randomness: latencies, elections, data lost in a power cut.
        brokers: The number of brokers, at least 1.
        faults: The network's random faults; by default it only adds latency.
        bucket: The store for all backups, regardless of their URL; None creates one.
        beside: Another simulated cluster whose seed, network and clock this cluster shares, for
            testing cluster links. Calling `run` on either cluster runs both.
        settings: Settings of every broker, by name.

    Attributes:
        seed: The seed.
        bucket: Where backups go.
        address: The comma-separated bootstrap addresses for clients.
        simulation: The underlying event loop, network and trace.
        machines: The brokers' machines by node id.
    """

    def __init__(
        self,
        seed: int = 0,
        *,
        brokers: int = 3,
        faults: Faults | None = None,
        bucket: SimulatedBucket | None = None,
        beside: SimulatedCluster | None = None,
        **settings: Any,
    ) -> None:
        if brokers < 1:
            raise ValueError(f"a cluster needs at least 1 broker, not {brokers}")
        self.simulation: Simulation = beside.simulation if beside else Simulation(seed, faults)
        self.seed = self.simulation.seed
        self._sites: list[SimulatedCluster] = beside._sites if beside else []
        subnet = f"10.{len(self._sites)}.0"
        self._sites.append(self)
        self.bucket = bucket or SimulatedBucket(self.simulation.random)
        self.machines = {
            each: Machine(self.simulation, each, self.bucket, subnet)
            for each in range(1, brokers + 1)
        }
        self.address = ",".join(f"{each.name}:{PORT}" for each in self.machines.values())
        self._settings = settings
        self._starts = 0
        self._voters = ",".join(
            f"{each.node_id}@{each.name}:{PORT}" for each in self.machines.values()
        )

    @property
    def random(self) -> Random:
        """The cluster's random generator: use it in the program and in clients (``random=``).

        A run is reproducible only if this is its sole source of randomness.
        """
        return self.simulation.random

    @property
    def now_s(self) -> float:
        """Virtual seconds since the cluster began."""
        return self.simulation.loop.time()

    def run(
        self, program: Callable[[], Coroutine[Any, Any, _ResultT]], *, limit_s: float = 3600.0
    ) -> _ResultT:
        """Start the brokers, run a program to completion, and shut down. Call only once.

        Args:
            program: A coroutine function. It runs on its own machine, once all brokers are ready.
            limit_s: The timeout in virtual seconds.

        Returns:
            The program's return value.

        Raises:
            SimulationError: The simulation is deadlocked, or a broker raised an unexpected error.
            TimeoutError: The program took longer than ``limit_s``.
        """

        async def main() -> _ResultT:
            for site in self._sites:
                for node_id in site.machines:
                    site.start(node_id)
                await site.ready()
            process = self.simulation.process("program", _PROGRAM_HOST)
            result: _ResultT = await process.start(program)
            for site in self._sites:
                for machine in site.machines.values():
                    machine.process.kill()
            await asyncio.sleep(0)
            return result

        return self.simulation.run(main, limit_s=limit_s)

    def process(self, name: str, host: str = _PROGRAM_HOST) -> SimulatedProcess:
        """Create a process that can be killed separately; run code in it with its ``start``.

        Args:
            name: The process name in the trace.
            host: The host's address in the simulated network; several processes may share a host.
        """
        return self.simulation.process(name, host)

    # --- fault injection -------------------------------------------------------------------------

    def start(self, node_id: int) -> None:
        """Start a stopped broker from the data on its disk."""
        machine = self.machines[node_id]
        self._starts += 1
        process = machine.begin(f"broker-{node_id}.{self._starts}")
        random = Random(self.simulation.random.random())
        serving = process.start(self._serve, machine, random)
        serving.add_done_callback(lambda done: self._on_broker_exit(machine, process, done))

    def kill(self, node_id: int, *, power_loss: bool = False) -> None:
        """Kill a broker immediately, as SIGKILL does.

        Args:
            node_id: The broker.
            power_loss: Also cut the machine's power: unsynced data may be lost, and peers get no
                reset. Otherwise its connections are reset.
        """
        self.machines[node_id].kill(power_loss=power_loss)

    def pause(self, node_id: int) -> None:
        """Pause a broker, as SIGSTOP does."""
        self.machines[node_id].process.pause()

    def resume(self, node_id: int) -> None:
        """Resume a paused broker."""
        self.machines[node_id].process.resume()

    def set_clock(self, node_id: int, skew_ms: int) -> None:
        """Make a broker's wall clock jump. Its monotonic clock is unaffected.

        The skew survives restarts, and can be set before `run`.

        Args:
            node_id: The broker.
            skew_ms: How far the clock is ahead of the true time; negative if behind, 0 if right.
        """
        self.simulation.happened("clock", node_id, skew_ms)
        self.machines[node_id].set_clock(skew_ms)

    def partition(self, one: int, other: int) -> None:
        """Block all traffic between two brokers, until `heal`."""
        self.simulation.network.partition(self.machines[one].name, self.machines[other].name)

    def isolate(self, node_id: int) -> None:
        """Cut a broker off from the other brokers and from the program, until `heal`."""
        network, name = self.simulation.network, self.machines[node_id].name
        for machine in self.machines.values():
            if machine.node_id != node_id:
                network.partition(name, machine.name)
        network.partition(name, _PROGRAM_HOST)

    def heal(self) -> None:
        """End every network partition; data in flight arrives."""
        self.simulation.network.heal()

    async def trouble(self, duration_s: float) -> None:
        """Kill, pause and isolate random brokers, one at a time, for the given duration.

        Returns when every broker is ready again.
        """
        random, deadline_s = self.simulation.random, self.now_s + duration_s
        while self.now_s < deadline_s:
            node_id = random.choice(list(self.machines))
            kind = random.choice(("kill", "power", "pause", "isolate"))
            self.simulation.happened(kind, node_id)
            if kind in ("kill", "power"):
                self.kill(node_id, power_loss=kind == "power")
            elif kind == "pause":
                self.pause(node_id)
            else:
                self.isolate(node_id)
            await asyncio.sleep(_FAULT_S_MAX * random.random())
            self.heal()
            self.resume(node_id)
            if not self.machines[node_id].alive:
                self.start(node_id)
            await self.ready()

    async def ready(self) -> None:
        """Wait until every broker is ready.

        Raises:
            SimulationError: A broker is not ready within 30 virtual seconds.
        """
        deadline_s = self.now_s + _READY_S
        while not all(map(_is_ready, self.machines.values())):
            if self.now_s > deadline_s:
                raise SimulationError(f"seed {self.seed}: not every broker is ready")
            await asyncio.sleep(_POLL_INTERVAL_S)

    # --- broker lifecycle ------------------------------------------------------------------------

    async def _serve(self, machine: Machine, random: Random) -> None:
        config = BrokerConfig(
            data_dir="/broker",
            listen=f"{machine.name}:{PORT}",
            http="off",
            insecure=True,
            node_id=machine.node_id,
            voters=self._voters,
            **{"broker_timeout_ms": _BROKER_TIMEOUT_MS, **self._settings},
        )
        async with Broker(config, doors=machine.doors(random, _SYNC_S_MAX)) as broker:
            machine.broker = broker
            await broker.failed.wait()
        assert broker.failure is not None
        raise broker.failure

    def _on_broker_exit(
        self, machine: Machine, process: SimulatedProcess, serving: asyncio.Task[None]
    ) -> None:
        """Handle a broker that exited by itself: restart it if it found no cluster to join."""
        error = serving.exception()
        if error is None:
            return
        if not isinstance(error, JoinError):
            raise error
        process.kill()

        def again() -> None:
            if machine.process is process:
                self.start(machine.node_id)

        self.simulation.loop.call_later(_RETRY_S, again)


def _is_ready(machine: Machine) -> bool:
    broker = machine.broker
    return broker is not None and broker.node.registration is not None


def first_failing_seed(
    run: Callable[[int], object], seeds: Iterable[int] = range(100)
) -> tuple[int, Exception] | None:
    """Run a test for one seed after the other, until it fails.

    Args:
        run: The test; it makes its own cluster with the seed that it is given.
        seeds: The seeds to try.

    Returns:
        The seed, which reproduces the failure, and the error; None if no seed fails.
    """
    for seed in seeds:
        try:
            run(seed)
        except Exception as error:  # noqa: BLE001 - what the caller is looking for
            return seed, error
    return None
