"""``hatch run capacity``: brokers, disks and network for a load, from the recorded benchmarks.

docs/operations/capacity.md explains the model and its limits.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
from typing import NamedTuple

from bench.report import RESULTS
from bench.workloads.shapes import SHAPES

UTILISATION = 0.6
"""Share of a broker's time that the load may take while one other broker is down."""
DISK_FILL = 0.7
CLIENTS = {"kafka": "listener", "native": "native"}
"""The workloads' system for each value of ``--client``."""
_DAY_S = 86_400


class Load(NamedTuple):
    """The load on a cluster; `_HELP` explains each field."""

    records_per_s: float
    record_bytes: float = 1000
    batch_records: float = 100
    readers: float = 1
    replicas: float = 3
    retention_days: float = 7
    disk_gb: float = 2000


_HELP = {
    "records_per_s": "records that all producers write in a second",
    "record_bytes": "bytes of a record as it is stored, after compression",
    "batch_records": "records in a request; 1 for send()",
    "readers": "consumer groups that read every record",
    "replicas": "replication factor",
    "retention_days": "days for which records are kept",
    "disk_gb": "size of one broker's disk",
}


class Speeds(NamedTuple):
    """The measured speeds of one broker.

    Attributes:
        request_s: Time for one acknowledged request, without the disk's sync.
        records_per_s: Records written plus records read, per second of broker CPU.
        bytes_per_s: Bytes written plus bytes read, per second of broker CPU.
        rebuild_bytes_per_s: Copying to an empty follower.
        restore_bytes_per_s: Restoring from a backup.
    """

    request_s: float
    records_per_s: float
    bytes_per_s: float
    rebuild_bytes_per_s: float
    restore_bytes_per_s: float


def load_speeds(client: str) -> Speeds:
    """Read the speeds with one of `CLIENTS` from ``bench/results``."""

    def figure(suite: str, what: str, field: str = "figure") -> float:
        rows = json.loads((RESULTS / f"{suite}.json").read_text(encoding="utf-8"))["rows"]
        wanted = [row for row in rows if field == "figure" or row["baseline_name"] == "one broker"]
        return float(next(row[field] for row in wanted if row["what"].startswith(what)))

    # The shape with the highest rate: at lower rates, smaller batches use up the spare CPU.
    shape, prefix = SHAPES["keyed"], f"keyed: {CLIENTS[client]}"
    handled_per_s = figure("workloads", f"{prefix}: delivered") * (1 + shape.groups)
    records_per_s = handled_per_s / figure("workloads", f"{prefix}: broker CPU")

    return Speeds(
        figure("cluster", "send, acks=all, 3 replicas, unsynced (in memory), p50", "baseline")
        / 1e3,
        records_per_s,
        records_per_s * shape.mean_bytes,
        figure("cluster", "an empty follower catches up") * 1e6,
        figure("operations", "restore into one broker") * 1e6,
    )


def plan(load: Load, speeds: Speeds) -> dict[str, str]:
    """Size a cluster; return the output lines by label."""
    rate = load.records_per_s * load.record_bytes
    writes, reads = load.replicas, load.replicas - 1 + load.readers
    busy_brokers = (writes + reads) * max(
        load.records_per_s / load.batch_records * speeds.request_s,
        load.records_per_s / speeds.records_per_s,
        rate / speeds.bytes_per_s,
    )
    kept_bytes = rate * load.retention_days * _DAY_S
    needs = {
        "replication": math.ceil(load.replicas),
        "throughput": math.ceil(busy_brokers / UTILISATION) + (load.replicas > 1),
        "disk space": math.ceil(writes * kept_bytes / (load.disk_gb * 1e9 * DISK_FILL)),
    }
    if load.replicas > 1:
        needs["a majority of voters"] = 3
    limit = max(needs, key=needs.__getitem__)
    brokers = needs[limit]
    share_mb, held_bytes = rate / brokers / 1e6, writes * kept_bytes / brokers
    return {
        "brokers": f"{brokers}, for {limit}",
        "each is busy": f"{busy_brokers / brokers:.0%} of the time",
        "each stores": f"{held_bytes / 1e9:,.0f} GB",
        "each disk writes": f"{2 * writes * share_mb:,.1f} MB/s",
        "each network": f"{writes * share_mb:,.1f} MB/s in, {reads * share_mb:,.1f} MB/s out",
        "rebuilding a broker": f"{held_bytes / speeds.rebuild_bytes_per_s / 3600:,.1f} h at least",
        "a backup grows by": f"{rate * _DAY_S / 1e9:,.0f} GB a day",
        "restoring everything": f"{kept_bytes / speeds.restore_bytes_per_s / 3600:,.1f} h at least",
    }


def _positive(text: str) -> float:
    try:
        if 0 < float(text) < math.inf:
            return float(text)
    except ValueError:
        pass
    raise argparse.ArgumentTypeError(f"{text!r} is not a number above 0")


def render_plan(arguments: list[str]) -> str:
    """Return the command's output."""
    parser = argparse.ArgumentParser(prog="hatch run capacity", description=__doc__)
    for name, text in _HELP.items():
        default = Load._field_defaults.get(name)
        parser.add_argument(
            f"--{name.replace('_', '-')}", type=_positive, default=default, metavar="N",
            required=default is None, help=f"{text} [{default or 'required'}]",
        )  # fmt: skip
    parser.add_argument(
        "--client", choices=CLIENTS, default="kafka", help="Kafka's clients or StreamBus's [kafka]"
    )
    options = vars(parser.parse_args(arguments))
    speeds = load_speeds(options.pop("client"))
    lines = plan(Load(**options), speeds)
    return "".join(f"{label:22}{text}\n" for label, text in lines.items())


if __name__ == "__main__":
    print(render_plan(sys.argv[1:]), end="")
