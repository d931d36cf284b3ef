"""``hatch run capacity``: cores, hosts, disks and network for a load, from recorded benchmarks.

docs/operations/capacity.md explains the model and its limits.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import sys
from functools import partial
from typing import Any, NamedTuple

from bench.cpu_model import STAGES, UNITS, Flow, Terms, used_cores, work_cores
from bench.report import RESULTS, format_number

UTILISATION = 0.6
"""Share of the cores that the work may take while one host is down."""
DISK_FILL = 0.7
CLIENTS = {"kafka": "listener", "native": "native"}
"""The workloads' system for each value of ``--client``."""
_PROCESSES_MAX = 100  # of ``serve --processes``
_DAY_S = 86_400
_MINIMUMS = {"readers": 0, "replicas": 1, "batch_records": 1, "request_batches": 1}
"""Inputs may be fractions, because they are averages over topics."""
_INPUT_MAX = 1e12


class Load(NamedTuple):
    """The load on a cluster; `_HELP` explains each field."""

    records_per_s: float
    record_bytes: float = 1000
    batch_records: float = 100
    readers: float = 1
    replicas: float = 3
    retention_days: float = 7
    disk_gb: float = 2000
    request_batches: float = 1
    host_cores: float = 8


_HELP = {
    "records_per_s": "records that all producers write in a second",
    "record_bytes": "bytes of a record as it is stored, after compression",
    "batch_records": "records in a batch, which is for one partition; 1 for send()",
    "readers": "consumer groups that read every record",
    "replicas": "replication factor",
    "retention_days": "days for which records are kept",
    "disk_gb": "size of one host's disk",
    "request_batches": "batches in a produce request; 1 for librdkafka",
    "host_cores": "cores that one host has for brokers",
}


class Speeds(NamedTuple):
    """The measured speeds of one broker.

    Attributes:
        costs: CPU seconds for each stage and unit of `cpu_model`.
        rebuild_bytes_per_s: Copying to an empty follower.
        restore_bytes_per_s: Restoring from a backup.
    """

    costs: Terms
    rebuild_bytes_per_s: float
    restore_bytes_per_s: float


def cost_name(client: str, stage: str, unit: str) -> str:
    """Return the name of a cost's row in the results."""
    return f"{client}: {stage} per {unit}"


def load_speeds(client: str) -> Speeds:
    """Read the speeds with one of `CLIENTS` from ``bench/results``."""

    def figure(suite: str, what: str) -> float:
        rows = json.loads((RESULTS / f"{suite}.json").read_text(encoding="utf-8"))["rows"]
        return float(next(row["figure"] for row in rows if row["what"].startswith(what)))

    return Speeds(
        {
            (stage, unit): figure("capacity", cost_name(client, stage, unit)) / 1e6
            for stage in STAGES
            for unit in UNITS
        },
        figure("cluster", "an empty follower catches up") * 1e6,
        figure("operations", "restore into one broker") * 1e6,
    )


def plan(load: Load, speeds: Speeds) -> dict[str, str]:
    """Size a cluster; return the output lines by label."""
    rate = load.records_per_s * load.record_bytes
    writes, reads = load.replicas, load.replicas - 1 + load.readers
    flow = Flow(
        load.records_per_s, load.record_bytes, load.batch_records, load.request_batches,
        load.replicas, load.readers,
    )  # fmt: skip
    stages = work_cores(flow, speeds.costs)
    work, spare_hosts = sum(stages.values()), int(load.replicas > 1)
    process_cores = min(load.host_cores, 1)
    processes_max = min(int(load.host_cores / process_cores), _PROCESSES_MAX)
    busy_processes = math.ceil(work / UTILISATION / process_cores)
    kept_bytes = rate * load.retention_days * _DAY_S
    needs = {
        "replication": math.ceil(load.replicas),
        "throughput": math.ceil(busy_processes / processes_max) + spare_hosts,
        "disk space": math.ceil(writes * kept_bytes / (load.disk_gb * 1e9 * DISK_FILL)),
    }
    if load.replicas > 1:
        needs["a majority of voters"] = 3
    limit = max(needs, key=needs.__getitem__)
    hosts = needs[limit]
    processes = math.ceil(busy_processes / (hosts - spare_hosts))
    cores = hosts * processes * process_cores
    share_mb, held_bytes = rate / hosts / 1e6, writes * kept_bytes / hosts
    rebuild_s = held_bytes / processes / speeds.rebuild_bytes_per_s
    rebuild = _duration(rebuild_s) if spare_hosts else "only from a backup"
    storage = f"--retention-days {load.retention_days:g} and --disk-gb {load.disk_gb:g}"
    by_stage = ", ".join(f"{stage} {each:.2f}" for stage, each in stages.items())
    return {
        "hosts": f"{hosts}, for {limit}",
        "brokers": f"{hosts * processes}, with serve --processes {processes}",
        "work": f"{work:.2f} cores: {by_stage}",
        "expected CPU use": f"{used_cores(flow, speeds.costs, cores):.2f} of {cores:g} cores",
        "each host stores": f"{_gigabytes(held_bytes)}, with {storage}",
        "each disk writes": f"{2 * writes * share_mb:,.1f} MB/s",
        "each network": f"{writes * share_mb:,.1f} MB/s in, {reads * share_mb:,.1f} MB/s out",
        "rebuilding a host": rebuild,
        "a backup grows by": f"{_gigabytes(rate * _DAY_S)} a day",
        "restoring everything": _duration(kept_bytes / speeds.restore_bytes_per_s),
    }


def _duration(seconds: float) -> str:
    if seconds < 60:
        return "under a minute"
    return (
        f"{seconds / 60:.0f} min at least"
        if seconds < 3600
        else f"{seconds / 3600:,.1f} h at least"
    )


def _gigabytes(size_bytes: float) -> str:
    return f"{size_bytes / 1e9:,.0f} GB" if size_bytes >= 1e9 else "under 1 GB"


def render_calibration(rows: list[dict[str, Any]]) -> str:
    """Return the rows of ``bench capacity`` as two Markdown tables: the costs and the checks."""
    figures = {row["what"]: row["figure"] for row in rows}
    lines = [f"| µs of CPU per | {' | '.join(UNITS)} |", "|---|" + "---:|" * len(UNITS)]
    for client, stage in itertools.product(CLIENTS, STAGES):
        costs = (round(figures[cost_name(client, stage, unit)], 1) for unit in UNITS)
        lines.append(f"| {stage}, `{client}` | {' | '.join(map(format_number, costs))} |")
    lines += "", "| Check | Predicted cores | Measured cores | Error |", "|---|---:|---:|---:|"
    lines += (
        f"| {row['what']} | {row['figure']:.2f} | {row['baseline']:.2f}"
        f" | {row['ratio'] - 1:+z.0%} |"
        for row in rows
        if row["baseline"]
    )
    return "\n".join(lines)


def _parse_input(name: str, text: str) -> float:
    """Parse the value of a field of `Load`."""
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    least = _MINIMUMS.get(name, 1 / _INPUT_MAX)
    if least and not 0 < value < math.inf:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number above 0")
    if not least <= value <= _INPUT_MAX:
        raise argparse.ArgumentTypeError(f"{text!r} is not between {least:g} and {_INPUT_MAX:g}")
    return value


def render_plan(arguments: list[str]) -> str:
    """Return the command's output."""
    parser = argparse.ArgumentParser(prog="hatch run capacity", description=__doc__)
    for name, text in _HELP.items():
        default = Load._field_defaults.get(name)
        parser.add_argument(
            f"--{name.replace('_', '-')}", type=partial(_parse_input, name), default=default,
            metavar="N", required=default is None, help=f"{text} [{default or 'required'}]",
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
