"""``hatch run capacity``: cores, hosts, disks and network for a load, from recorded benchmarks.

docs/operations/capacity.md explains the model and its limits.
"""

from __future__ import annotations

import argparse
import math
import sys
from functools import partial
from typing import NamedTuple

from bench.cpu_model import (
    CLIENTS,
    STAGES,
    TRANSLATED,
    UNITS,
    Flow,
    Terms,
    batch_records,
    cost_name,
    used_cores,
    work_cores,
)
from bench.recorded import Recorded

UTILISATION = 0.6
"""Share of the cores that the work may take while one host is down."""
DISK_FILL = 0.7
_PROCESSES_MAX = 100  # of ``serve --processes``
_DAY_S = 86_400
_MINIMUMS = {"readers": 0, "replicas": 1, "batch_records": 1, "request_batches": 1, "linger_ms": 0}
"""Inputs may be fractions, because they are averages over topics."""
_INPUT_MAX = 1e12
_LINGER_MS = {"kafka": 5, "native": 0}
"""The defaults of the clients' producers."""
_BATCH_BYTES_MAX = 1e6


class Load(NamedTuple):
    """The load on a cluster; `_HELP` and `_BATCHING_HELP` explain the fields."""

    records_per_s: float
    record_bytes: float = 1000
    batch_records: float = 100
    readers: float = 1
    replicas: float = 3
    retention_days: float = 7
    disk_gb: float = 2000
    request_batches: float = 1
    host_cores: float = 8
    partitions: float = math.inf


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
_BATCHING_HELP = {
    "producers": "producer instances; with --partitions, this replaces --batch-records",
    "partitions": "partitions over which each producer spreads its records",
    "linger_ms": "the producers' linger time [5 with Kafka's clients, 0 with StreamBus's]",
}


class Speeds(NamedTuple):
    """The measured speeds of one broker.

    Attributes:
        costs: CPU seconds for each stage and unit of `cpu_model`.
        rebuild_bytes_per_s: Copying to an empty follower.
        restore_bytes_per_s: Restoring from a backup.
        write_amplification: Bytes written to the disk for each byte of a record.
        omitted: A cost that applies, but is not among ``costs``; or empty.
    """

    costs: Terms
    rebuild_bytes_per_s: float
    restore_bytes_per_s: float
    write_amplification: float = 2
    omitted: str = ""


def load_speeds(results: Recorded, client: str, reader_client: str | None = None) -> Speeds:
    """Read the speeds for producers and consumers that each use one of `CLIENTS`."""
    sources, omitted = dict.fromkeys(STAGES, client) | {"fetch": reader_client or client}, ""
    if (client, reader_client) == ("native", "kafka"):
        if results.rows("capacity", cost_name(TRANSLATED, "fetch", "KB")):
            sources["fetch"] = TRANSLATED
        else:
            omitted = "translation for Kafka's readers; `bench capacity --record` measures it"
    return Speeds(
        {
            (stage, unit): results.figure("capacity", cost_name(source, stage, unit)) / 1e6
            for stage, source in sources.items()
            for unit in UNITS
        },
        results.figure("cluster", "an empty follower catches up with 1 GB") * 1e6,
        results.figure("cluster", "restore into one broker") * 1e6,
        results.figure("removal", "mixed retention: write amplification"),
        omitted,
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
    leaders = f"only {load.partitions:g} brokers can lead one; raise --partitions"
    is_uneven = hosts * processes > max(load.partitions, load.replicas, 3)
    return {
        "hosts": f"{hosts}, for {limit}",
        "brokers": f"{hosts * processes}, with serve --processes {processes}",
        **({"too few partitions": leaders} if is_uneven else {}),
        "records per batch": f"{load.batch_records:,.1f}",
        "work": f"{work:.2f} cores: {by_stage}",
        "expected CPU use": f"{used_cores(flow, speeds.costs, cores):.2f} of {cores:g} cores",
        "each host stores": f"{_gigabytes(held_bytes)}, with {storage}",
        "each disk writes": f"{speeds.write_amplification * writes * share_mb:,.1f} MB/s",
        "each network": f"{writes * share_mb:,.1f} MB/s in, {reads * share_mb:,.1f} MB/s out",
        "rebuilding a host": rebuild,
        "a backup grows by": f"{_gigabytes(rate * _DAY_S)} a day",
        "restoring everything": _duration(kept_bytes / speeds.restore_bytes_per_s),
        **({"not included": speeds.omitted} if speeds.omitted else {}),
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


def parse_load(arguments: list[str]) -> tuple[Load, str, str | None]:
    """Return the command line's load, its producers' client and its consumers' client."""
    parser = argparse.ArgumentParser(prog="hatch run capacity", description=__doc__)
    for name, text in (_HELP | _BATCHING_HELP).items():
        default = Load._field_defaults.get(name) if name in _HELP else None
        parser.add_argument(
            f"--{name.replace('_', '-')}", type=partial(_parse_input, name), metavar="N",
            required=name == "records_per_s", help=f"{text} [{default}]" if default else text,
        )  # fmt: skip
    add = partial(parser.add_argument, choices=CLIENTS)
    add("--client", default="kafka", help="Kafka's clients or StreamBus's [kafka]")
    add("--reader-client", help="the consumers' client, if it differs from the producers'")
    given = {key: x for key, x in vars(parser.parse_args(arguments)).items() if x is not None}
    load = Load(**{name: given[name] for name in Load._fields if name in given})
    if given.keys() & _BATCHING_HELP:
        if "batch_records" in given or not given.keys() >= {"producers", "partitions"}:
            parser.error("give either --batch-records, or both --producers and --partitions")
        linger_ms = given.get("linger_ms", _LINGER_MS[given["client"]])
        size = batch_records(load.records_per_s, given["producers"], given["partitions"], linger_ms)
        load = load._replace(batch_records=min(size, max(_BATCH_BYTES_MAX / load.record_bytes, 1)))
    return load, given["client"], given.get("reader_client")


def render_plan(arguments: list[str], results: Recorded | None = None) -> str:
    """Return the command's output."""
    load, *clients = parse_load(arguments)
    lines = plan(load, load_speeds(results or Recorded(), *clients))
    return "".join(f"{label:22}{text}\n" for label, text in lines.items())


if __name__ == "__main__":
    print(render_plan(sys.argv[1:]), end="")
