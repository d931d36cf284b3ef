"""Lose each of three racks in turn and decommission a broker, with clients inside and outside."""

import argparse
import itertools
import json
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from streambus_broker.demo.server import ServerProcess
from tests.chaos import network
from tests.chaos.racks.client import PARTITIONS
from tests.chaos.racks.router import Router
from tests.support.waiting import wait_until

RACKS = {"a": (1, 2), "b": (3, 4), "c": (5, 6)}
"""Brokers join in this order, so rack a has two of the first three voters."""
NODES = range(1, 7)
LISTENERS = {"inside": (1, 9092), "outside": (2, 19092), "replication": (3, 9093)}
"""Name → subnet and port."""
SIDES = ("inside", "outside")
RESUME_S_MAX = 5.0
OUTAGE_S = 12.0


def host(listener, number):
    return f"10.77.{LISTENERS[listener][0]}.{number}"


def address(listener, *nodes):
    return ",".join(f"{host(listener, node)}:{LISTENERS[listener][1]}" for node in nodes)


def broker(directory, node, rack):
    listeners = ",".join(f"{name}://{address(name, node)}" for name in ("outside", "replication"))
    flags = ["--node-id", str(node), "--rack", rack, "--insecure", "--listeners", listeners]
    flags += ["--inter-broker-listener", "replication", "--leader-balance-ms", "5000"]
    if node != 1:
        flags += ["--join", address("replication", 1)]
    prefix = Router.prefix(f"broker{node}")
    return ServerProcess(str(directory / str(node)), address("inside", node), flags, prefix)


def streambus(words, check=True):
    """Run the command line from outside."""
    command = [str(Path(sys.executable).with_name("streambus")), *words.split()]
    command += ["--brokers", address("outside", *NODES)]
    done = subprocess.run(
        [*Router.prefix("outside"), *command], capture_output=True, text=True, check=False
    )
    assert not (check and done.returncode), f"{words}: {done.stdout}{done.stderr}"
    return done.stdout


def health():
    return json.loads(streambus("cluster health -o json", check=False) or "{}")


def wait_recovered():
    wait_until(lambda: health().get("can_lose_rack"), "can lose a rack", 120, pause_s=2)
    time.sleep(6)  # preferred leaders return


def start_client(stack, directory, side, kind):
    topic = f"{side}-{kind}"
    streambus(f"topic create {topic} --partitions {PARTITIONS}")
    command = [sys.executable, "-m", "tests.chaos.racks.client", kind, address(side, *NODES), topic]
    with (directory / f"{topic}.log").open("w") as log:
        client = subprocess.Popen(
            [*Router.prefix(side), *command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
        )
    stack.callback(client.kill)
    return topic, client


def lose_rack(router, servers, nodes):
    """Cut the power: peers get no reset."""
    router.unplugged = frozenset(f"broker{node}" for node in nodes)
    for node in nodes:
        servers[node].kill()
    time.sleep(OUTAGE_S)
    report = health()
    assert (report["can_write"], report["can_lose_rack"]) == (True, False), report
    router.unplugged = frozenset()
    for node in nodes:
        servers[node].start()


def drill(stack, directory, router):
    """Return each step's name, start and end, and each client's report."""
    servers = {node: broker(directory, node, rack) for rack in RACKS for node in RACKS[rack]}
    for server in servers.values():
        server.start()
        stack.callback(server.end)
    wait_recovered()
    clients = dict(
        start_client(stack, directory, side, kind) for side in SIDES for kind in ("native", "kafka")
    )
    time.sleep(5)
    wait_recovered()
    steps = []
    for rack, nodes in RACKS.items():
        began_s = time.monotonic()
        lose_rack(router, servers, nodes)
        wait_recovered()
        steps.append((f"rack {rack}", began_s, time.monotonic()))
    began_s = time.monotonic()
    streambus("cluster replace 1 2 --yes --timeout 120")
    servers[1].stop()
    wait_recovered()
    steps.append(("decommission", began_s, time.monotonic()))
    return steps, {
        name: json.loads(each.communicate(timeout=300)[0]) for name, each in clients.items()
    }


def longest_pause_s(times, began_s, ended_s):
    """The longest time for which a partition acknowledged nothing."""
    return max(
        later - earlier
        for each in times
        for earlier, later in itertools.pairwise([0, *each, float("inf")])
        if later > began_s and earlier < ended_s - 1
    )


def main(arguments):
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--inside-ms", type=float, default=2, help="round trip between racks")
    parser.add_argument("--outside-ms", type=float, default=30, help="round trip from outside")
    parser.add_argument("--loss", type=float, default=0.005, help="fraction of packets dropped")
    options = parser.parse_args(arguments)
    if reason := network.unavailable_reason():
        parser.error(reason)
    if (code := network.enter(arguments, __package__)) is not None:
        return code
    hosts = {f"broker{node}": [host(name, node) for name in LISTENERS] for node in NODES}
    router = Router(
        hosts | {side: [host(side, 100)] for side in SIDES},
        lambda *ends: (options.outside_ms if "outside" in ends else options.inside_ms) / 2000,
        options.loss,
    )
    directory = Path(tempfile.mkdtemp(prefix="streambus-racks-"))
    print(f"logs, kept after a failure: {directory}", flush=True)
    with ExitStack() as stack:
        steps, reports = drill(stack, directory, router)
    problems = []
    for name, report in reports.items():
        pauses = {step: longest_pause_s(report["times"], *span) for step, *span in steps}
        shown = ", ".join(f"{step} {pause_s:.1f} s" for step, pause_s in pauses.items())
        print(f"{name}: {report['acknowledged']} acknowledged; longest pauses: {shown}")
        problems += [f"{name}: {error}" for error in report["errors"]]
        if max(pauses.values()) > RESUME_S_MAX:
            problems.append(f"{name}: writes did not resume within {RESUME_S_MAX:g} s")
    print(f"{router.forwarded} packets forwarded, {router.dropped} dropped", *problems, sep="\n")
    if problems:
        return 8
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
