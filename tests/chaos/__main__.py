"""``hatch run chaos --minutes N [--seed S] [--faults A,B]``: real processes, real faults.

Three broker processes run under load from idempotent producers and a reader. As root on Linux, each
gets its own network namespace and small disk. Every ``--every`` seconds, the seed chooses one
fault. Records must flow again within 10 s after a network fault, and 30 s after any other. All
replicas must be in sync within a minute.

At the end the log is read as a whole and compared with all that was acknowledged and read. If a
check fails, the run exits with 8, and keeps the brokers' logs and the clients' history.

SIGINT or SIGTERM ends the run early. The current fault is undone, and the run is checked and
reported as usual. A second one ends it at once.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
import urllib.request
from collections import Counter
from functools import partial
from http.client import HTTPException
from pathlib import Path
from typing import TYPE_CHECKING, Any

from streambus_broker.demo.cluster import ClusterProcesses, local_addresses
from streambus_broker.demo.server import BrokerDiedError
from streambus_client import Admin, Security
from streambus_client.errors import ClientError
from tests.chaos import disk, network, pinned, tiering, tools
from tests.chaos.brokers import SETTINGS_FILE, Brokers, out_of_sync
from tests.chaos.copiers import COPIES, Copiers
from tests.chaos.disk import SmallDisk
from tests.chaos.faults import ALL_FAULTS, FILE_FAULTS, NETWORK_FAULTS, Faults
from tests.chaos.features import Features
from tests.chaos.health import HealthMonitor, unhealthy
from tests.chaos.load import TOPIC, Load
from tests.chaos.security import PLAIN, PROFILE, Credentials, tls_context
from tests.chaos.worker_group import WorkerGroup

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

BROKERS = 3
PARTITIONS = 3
PORT = 9092
HEALED_S_MAX, RESTARTED_S_MAX, IN_SYNC_S_MAX = 10.0, 30.0, 60.0
CAUGHT_UP_S_MAX = 60.0
UNREPORTED_S_MAX = 30.0
COPIED_RECORDS_PER_S = 20_000
"""The rate at which a rebuilt broker copies a log of small batches on a busy machine."""
DISK_BYTES, DISK_BYTES_PER_MINUTE = 512 * 1024 * 1024, 32 * 1024 * 1024
_METRIC = "streambus_follower_reads_total "
_LOOK_S = 2.0
_SAME_SIGNAL_S = 2.0
"""A terminal signals the whole process group, and the parent may forward the signal as well."""


class Run:
    """One chaos run and the results collected so far.

    Attributes:
        problems: The failed checks.
        times: Kind of fault → for each: seconds from its end until records flowed, until all
            replicas were in sync, and the longest that a producer waited in between.
        seconds: Records acknowledged in each second.
        load: The load, once it has begun.
        worker_group: The workers of a consumer group, once they have begun.
        copiers: The workers of a second group, which use transactions.
        interrupted: Whether a signal ended the run early.
    """

    def __init__(self, options: argparse.Namespace, directory: Path) -> None:
        self.problems: list[str] = []
        self.times: dict[str, list[tuple[float, float, float]]] = {}
        self.counts: Counter[str] = Counter()
        self.seconds: list[int] = []
        self.load: Load | None = None
        self.health = HealthMonitor(UNREPORTED_S_MAX * options.patience)
        self.interrupted = False
        self._stop_asked_s = 0.0
        self._followers_served: Counter[int] = Counter()
        self.worker_group: WorkerGroup | None = None
        self.copiers: Copiers | None = None
        self._options = options
        self._directory = directory
        self._rng = random.Random(options.seed)
        self._disks: dict[int, SmallDisk] = {}
        nodes = range(1, BROKERS + 1)
        prefixes = {node: tools.broker_prefix(directory / str(node)) for node in nodes}
        clocks = {}
        if "clock" in options.faults and tools.faketime_library():
            clocks = {node: tools.WallClock(directory / f"clock-{node}") for node in nodes}
        for node, clock in clocks.items():
            prefixes[node] += clock.prefix()
        net = None if network.unavailable_reason() else network.Network(nodes)
        addresses = local_addresses(BROKERS)
        http = local_addresses(BROKERS)
        if net is not None:
            addresses = [f"{net.host(node)}:{PORT}" for node in nodes]
            http = [f"{net.host(node)}:{PORT + 1}" for node in nodes]
            prefixes = {node: (*net.prefix(node), *prefixes[node]) for node in nodes}
        self._http = dict(zip(nodes, http, strict=True))
        self._credentials = Credentials(directory, addresses) if options.secure else None
        os.environ[PROFILE] = PLAIN if self._credentials is None else self._credentials.admin
        own = {node: self._flags_of(node) for node in nodes}
        self.cluster = ClusterProcesses(
            str(directory), addresses, TOPIC, own_flags=own, prefixes=prefixes,
            security=Security.chosen(),
        )  # fmt: skip
        if not disk.unavailable_reason():
            size = DISK_BYTES + int(options.minutes * DISK_BYTES_PER_MINUTE)
            self._disks = {n: SmallDisk(directory / str(n) / "data", size) for n in nodes}
        self.brokers = Brokers(self.cluster, directory, options.patience)
        self.faults = Faults(self.brokers, self._rng, net, self._disks, clocks, options.pause_max)
        host = "127.0.0.1" if net is None else network.HUB
        self.features = None if options.basic else Features(self.brokers, directory, host)

    def _flags_of(self, node: int) -> tuple[str, ...]:
        security = ("--insecure",) if self._credentials is None else self._credentials.flags(node)
        settings = str(self._directory / str(node) / SETTINGS_FILE)
        own = "--config", settings, "--rack", rack_of(node), "--http", self._http[node]
        return *own, *security, *(tiering.FLAGS if self._options.tiered else ())

    def _authorize_workers(self) -> str:
        """Give the workers their grants; return their profile."""
        if self._credentials is None:
            return PLAIN
        groups = [f"group:{each.group}" for each in (WorkerGroup, Copiers)]
        self._credentials.authorize_workers(reads=[TOPIC, *groups], writes=[COPIES])
        return self._credentials.worker

    @property
    def follower_reads(self) -> int:
        """The number of non-empty fetch responses served by followers."""
        return self._followers_served.total()

    def stop(self, *_: object) -> None:
        """Have the run end early; a second time, at once."""
        now_s = time.monotonic()
        if self.interrupted and now_s - self._stop_asked_s > _SAME_SIGNAL_S:
            raise KeyboardInterrupt
        self._stop_asked_s = now_s if not self.interrupted else self._stop_asked_s
        self.interrupted = self.faults.stopping = True

    def run(self) -> None:
        """Start the cluster, inject faults for the given time, and check the results."""
        options = self._options
        kinds = [kind for kind in self.faults.kinds() if kind in options.faults]
        if not kinds:
            raise SystemExit("none of the faults asked for can be made here")
        self.cluster.start()
        with Admin(self.cluster.address, security=Security.chosen()) as admin:
            admin.create_topic(TOPIC, partitions=PARTITIONS, replication_factor=BROKERS)
            admin.create_topic(pinned.TOPIC, partitions=1, replication_factor=BROKERS)
            admin.create_topic(COPIES, partitions=PARTITIONS, replication_factor=BROKERS)
        racks = tuple(map(rack_of, range(1, BROKERS + 1)))
        self.load = load = Load(self.cluster.address, PARTITIONS, options.rate, racks)
        features, clients, verifications = self.features, (), ()
        if features is not None:
            features.start()
            self.problems += self._wait_in_sync("at the start")
            watch = partial(self.health.run, load, features.ledger)
            clients = watch, features.ledger.write, features.ledger.read, features.feed
            verifications = (
                features.verify_ledger, features.verify_links, features.verify_backup,
                self.brokers.wait_equal, lambda: list(self.health.problems.values()),
            )  # fmt: skip
            if options.tiered:
                tier = tiering.Tiering(self.brokers, self._directory, features.totals)
                tier.start()
                verifications += (tier.verify,)
        told = self.cluster.address, self._directory, self._rng, self._authorize_workers()
        self.worker_group, self.copiers = worker_groups = WorkerGroup(*told), Copiers(*told)
        self.faults.worker_groups = worker_groups
        threading.excepthook = self._thread_failed
        counted = threading.Event()
        counters = [
            threading.Thread(target=self._count, args=(load, counted)),
            threading.Thread(target=self._watch_followers, args=(counted,)),
        ]
        load.start(*clients)
        for counter in counters:
            counter.start()
        try:
            ends_s = time.monotonic() + options.minutes * 60
            while time.monotonic() < ends_s and not (self.problems or self.interrupted):
                pause_s = self._rng.uniform(0.5, 1.5) * options.every
                self._sleep(pause_s)
                if not self.interrupted:
                    self._try_fault(load, self._next_kind(kinds))
                self.problems += self.faults.problems
                self.faults.problems.clear()
                self._save_progress()
        finally:
            print("verifying", *self.problems, sep="\n", file=sys.stderr, flush=True)
            counted.set()
            load.stop()
            for counter in counters:
                counter.join()
        # Run and report every check, even if an earlier one fails.
        judges: tuple[Callable[[], list[str]], ...] = (
            lambda: self._wait_in_sync("at the end"),
            load.problems,
            *(
                partial(each.problems, load.senders, CAUGHT_UP_S_MAX * options.patience)
                for each in worker_groups
            ),
            lambda: self.faults.acknowledgements.evaluate(self.cluster.address),
            *verifications,
            lambda: [] if self._credentials is None else self._credentials.problems(),
        )
        for judge in judges:
            try:
                self.problems += judge()
            except (BrokerDiedError, ClientError, OSError) as error:
                self.problems.append(f"it could not be judged as a whole: {error}")

    def _next_kind(self, kinds: Sequence[str]) -> str:
        """Every kind has its turn before any is repeated."""
        fewest = min(self.counts[kind] for kind in kinds)
        return self._rng.choice([kind for kind in kinds if self.counts[kind] == fewest])

    def _sleep(self, seconds: float) -> None:
        ends_s = time.monotonic() + seconds
        while not self.interrupted and (left_s := ends_s - time.monotonic()) > 0:
            time.sleep(min(left_s, 0.1))

    def _save_progress(self) -> None:
        """Leave something even if this process is killed."""
        if self._options.json is not None:
            told = summary(self._options, self, len(self.seconds))
            self._options.json.write_text(json.dumps({**told, "judged": False}, indent=1))

    def _thread_failed(self, failure: threading.ExceptHookArgs) -> None:
        """Report any exception in a load thread as a problem."""
        text = "".join(traceback.format_exception(failure.exc_value))
        self.problems.append(f"a thread of the load failed: {text}")

    def _count(self, load: Load, stop: threading.Event) -> None:
        """Count the acknowledged records, second by second."""
        before = 0
        while not stop.wait(1.0):
            now = load.acknowledged
            self.seconds.append(now - before)
            before = now

    def _watch_followers(self, stop: threading.Event) -> None:
        """Count the fetches that followers answer; a dying broker's last counts are missed."""
        known: dict[int, int] = {}
        tls = tls_context()
        while not stop.wait(_LOOK_S):
            for node, address in self._http.items():
                url = f"{'http' if tls is None else 'https'}://{address}/metrics"
                try:
                    with urllib.request.urlopen(url, timeout=1, context=tls) as page:
                        text = page.read().decode()
                except OSError, HTTPException:  # a broker may die in the middle of the page
                    continue
                line = next(each for each in text.splitlines() if each.startswith(_METRIC))
                now = int(float(line.removeprefix(_METRIC)))
                before = known.get(node, 0)
                known[node] = now
                self._followers_served[node] += now - before if now >= before else now

    def _try_fault(self, load: Load, kind: str) -> None:
        """If the fault cannot be injected or undone, end the run and check its results."""
        try:
            self._fault(load, kind)
        except (BrokerDiedError, ClientError, OSError, subprocess.SubprocessError) as error:
            self.problems.append(f"{kind} could not be made or mended: {error}")

    def _fault(self, load: Load, kind: str) -> None:
        self.counts[kind] += 1
        self.brokers.restart_exited()
        load.reset_stall_timers()
        said = self.faults.inject(kind)
        ended_s = time.monotonic()
        limit_s = HEALED_S_MAX if kind in NETWORK_FAULTS else RESTARTED_S_MAX
        stalled = self.brokers.wait(lambda _: load.stalled(ended_s), limit_s)
        flows_s = None if stalled else time.monotonic() - ended_s
        self.problems += [f"{said}: {each}" for each in stalled]
        problems = self._wait_in_sync(said)
        whole_s = time.monotonic() - ended_s
        if kind in FILE_FAULTS and not problems:  # only one replica at a time may lack data
            problems = [f"{said}: {each}" for each in self.brokers.wait_equal()]
        silence_s = load.longest_stall_s
        if flows_s is not None:
            self.times.setdefault(kind, []).append((flows_s, whole_s, silence_s))
        self.problems += problems
        after = "never" if flows_s is None else f"after {flows_s:.2f} s"
        print(
            f"{time.strftime('%H:%M:%S')} {said}; flows {after}, in sync after {whole_s:.2f} s,"
            f" longest silence {silence_s:.2f} s",
            file=sys.stderr,
            flush=True,
        )

    def _wait_in_sync(self, said: str) -> list[str]:
        """Wait until all replicas are in sync, and health agrees; rebuild damaged brokers."""
        limit_s = IN_SYNC_S_MAX
        if self.load is not None:  # a rebuilt broker copies everything
            limit_s += self.load.acknowledged / COPIED_RECORDS_PER_S
        is_harmless = self._options.basic and set(FILE_FAULTS).isdisjoint(self._options.faults)
        topics = (TOPIC,) if is_harmless else ()
        found = self.brokers.wait(lambda admin: out_of_sync(admin, *topics), limit_s)
        if not (found or self._options.basic):
            found = self.brokers.wait(unhealthy, limit_s)
        return [f"{said}: {each}" for each in found]

    def close(self) -> None:
        """End everything."""
        for worker_group in self.faults.worker_groups:
            worker_group.close()
        if self.features is not None:
            self.features.close()
        for server in self.cluster.servers.values():
            server.resume_and_stop()
        for each in self._disks.values():
            each.close()


def parse(arguments: list[str]) -> argparse.Namespace:
    """Read the arguments."""
    parser = argparse.ArgumentParser(prog="chaos", description=__doc__.splitlines()[0])
    parser.add_argument("--minutes", type=float, default=5.0)
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--every", type=float, default=10.0, help="seconds between two faults")
    parser.add_argument("--rate", type=float, default=2000.0, help="records a second, at most")
    parser.add_argument("--patience", type=float, default=1.0, help="multiplies the time limits")
    parser.add_argument(
        "--pause-max",
        type=float,
        default=15.0,
        help="longest pause, network fault or delayed start, in s",
    )
    parser.add_argument(
        "--faults", default=",".join(ALL_FAULTS), help=f"of {', '.join(ALL_FAULTS)}"
    )
    parser.add_argument(
        "--secure", action="store_true", help="with TLS, logins, grants, quotas and the audit log"
    )
    features = parser.add_mutually_exclusive_group()
    features.add_argument(
        "--basic", action="store_true", help="without compaction, links, backup and health checks"
    )
    features.add_argument("--tiered", action="store_true", help="with tiered storage in a folder")
    parser.add_argument("--json", type=Path, default=None, help="where to write the result")
    options = parser.parse_args(arguments)
    options.faults = options.faults.split(",")
    if unknown := set(options.faults) - set(ALL_FAULTS):
        known = ", ".join(ALL_FAULTS)
        parser.error(f"no such fault: {', '.join(sorted(unknown))}; there are {known}")
    if options.seed is None:
        options.seed = random.SystemRandom().getrandbits(32)
    return options


def main(arguments: list[str]) -> int:
    """Run; 0 if everything held, 8 if not."""
    options = parse(arguments)
    if not network.unavailable_reason():
        code = network.enter([*arguments, "--seed", str(options.seed)])
        if code is not None:
            return code
    early = f"`kill {os.getpid()}` ends it early, and judges it"
    print(f"seed {options.seed}; {early}", file=sys.stderr, flush=True)
    for what, reason in (
        ("links", network.unavailable_reason()),
        ("disks and power", disk.unavailable_reason()),
        ("system calls", tools.strace_unavailable_reason()),
        ("clocks", "" if tools.faketime_library() else "it needs libfaketime"),
    ):
        if reason:
            print(f"no faults of {what}: {reason}", file=sys.stderr)
    directory = Path(tempfile.mkdtemp(prefix="streambus-chaos-"))
    logging.basicConfig(filename=directory / "clients.log", format="%(asctime)s %(message)s")
    began_s = time.monotonic()
    run = Run(options, directory)
    for each in (signal.SIGTERM, signal.SIGINT):
        signal.signal(each, run.stop)
    try:
        run.run()
    finally:
        run.close()
    report(options, run, time.monotonic() - began_s)
    if run.problems:
        for sender in run.load.senders if run.load else ():
            with (directory / f"offsets-{sender.number}.bin").open("wb") as file:
                sender.offsets.tofile(file)
        print(f"the brokers' logs and the offsets acknowledged are in {directory}")
        return 8
    shutil.rmtree(directory)
    return 0


def _percentiles(values: Sequence[float]) -> dict[str, float]:
    """Median, 90th percentile and the largest."""
    ranked = sorted(values)
    return {
        "p50": round(ranked[len(ranked) // 2], 2),
        "p90": round(ranked[int(len(ranked) * 0.9)], 2),
        "max": round(ranked[-1], 2),
    }


def rack_of(node: int) -> str:
    """Where a broker stands: each by itself."""
    return f"r{node}"


def summary(options: argparse.Namespace, run: Run, took_s: float) -> dict[str, Any]:
    """The results in JSON-serializable form."""
    load, acknowledgements = run.load, run.faults.acknowledgements
    failed = sum(sender.failed for sender in load.senders) if load else 0
    rate = sum(run.seconds) / max(1, len(run.seconds))
    return {
        "seed": options.seed, "seconds": round(took_s, 1), "interrupted": run.interrupted,
        "judged": True, "under_load_s": len(run.seconds),
        "acknowledged": load.acknowledged if load else 0, "not_acknowledged": failed,
        "acknowledged_per_s": round(rate),
        "seconds_without": sum(count == 0 for count in run.seconds),
        "follower_reads": run.follower_reads, "handed_over": run.faults.handed_over,
        "rebuilt": run.brokers.rebuilt, "calls_failed": run.faults.io_errors,
        "leaders_deposed": acknowledgements.deposed, "promises_kept": len(acknowledgements.kept),
        "handled_twice": run.worker_group.twice if run.worker_group else 0,
        "copied_ranges": run.copiers.transactions if run.copiers else 0,
        "refusals": acknowledgements.refusals, "faults": dict(run.counts),
        "verified": dict(run.features.totals) if run.features else {},
        "stalls_reported": run.health.reported,
        "unreported_stall_s_max": round(run.health.unreported_s_max, 1),
        "recoveries": {
            kind: {
                name: _percentiles([each[place] for each in times])
                for place, name in enumerate(("flows_s", "in_sync_s", "silence_s"))
            }
            for kind, times in sorted(run.times.items())
        },
        "problems": run.problems,
    }  # fmt: skip


def report(options: argparse.Namespace, run: Run, took_s: float) -> None:
    """Print the results, and write them as JSON if requested."""
    result = summary(options, run, took_s)
    early = ", interrupted" if run.interrupted else ""
    print(
        f"{took_s:.0f} s{early}, {sum(run.counts.values())} faults, {result['acknowledged']}"
        f" records acknowledged ({result['acknowledged_per_s']}/s under load;"
        f" {result['seconds_without']} of {result['under_load_s']} s without any),"
        f" {result['not_acknowledged']} not, {run.follower_reads} reads from followers,"
        f" {run.faults.handed_over} brokers without room led no more,"
        f" {run.brokers.rebuilt} brokers rebuilt after damage, {run.faults.io_errors} calls failed,"
        f" {run.faults.acknowledgements.deposed} leaders deposed under a client,"
        f" {result['handled_twice']} records handled twice by a group,"
        f" {result['copied_ranges']} ranges copied in transactions;"
        f" {len(run.problems)} problems"
    )
    for what, count in result["verified"].items():
        print(f"  {count} {what}")
    if not options.basic:
        print(
            f"  {run.health.reported} health checks confirmed a stalled client; the longest"
            f" unreported stall took {run.health.unreported_s_max:.0f} s"
        )
    for kind in sorted(run.counts):
        spreads = result["recoveries"].get(kind, {})
        told = "; ".join(
            f"{name.removesuffix('_s').replace('_', ' ')} {spread['p50']:.2f} / {spread['p90']:.2f}"
            f" / {spread['max']:.2f} s"
            for name, spread in spreads.items()
        )
        print(f"  {kind:17} {run.counts[kind]:4} x, p50 / p90 / max: {told}")
    for problem in run.problems[:20]:
        print(problem)
    if options.json is not None:
        options.json.write_text(json.dumps(result, indent=1))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
