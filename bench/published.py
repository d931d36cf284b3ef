"""The tables of the docs. Each function selects and titles the figures that answer one question."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bench.cpu_model import CLIENTS, STAGES, TRANSLATED, UNITS, cost_name
from bench.lookups import targets as lookups
from bench.recorded import two_digits
from bench.workloads.shapes import SHAPES, SYSTEMS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from bench.recorded import Recorded

    Lines = Iterator[Sequence[str]]
    """A table's heading, and then its rows."""

_KAFKAS, _PEERS = ("Kafka", "Kafka with fsync"), ("NATS", "Redis")


def _beside(
    results: Recorded, suite: str, baselines: Sequence[str], titles: Iterable[tuple[str, str]]
) -> Lines:
    """Yield StreamBus's figure and those of the baselines, for each recorded measurement."""
    for title, what in titles:
        if results.rows(suite, what):
            yield [title, *(two_digits(results.figure(suite, what, x)) for x in ("", *baselines))]


def _with_best_in_bold(
    title: str, best: Callable[[Iterable[float]], float], figures: Sequence[float | None]
) -> list[str]:
    winner = two_digits(best(each for each in figures if each is not None))
    return [title, *(f"**{x}**" if x == winner else x for x in map(two_digits, figures))]


def _speed_beside_kafka(results: Recorded) -> Lines:
    """The README's first table."""

    def row(suite: str, what: str) -> list[float | None]:
        return [results.figure(suite, what, name) for name in ("", *_KAFKAS)]

    def load(shape: str, metric: str) -> list[float | None]:
        names = (f"{shape}: {x}: {metric}" for x in ("listener", "kafka", "kafka-fsync"))
        return [results.figure("workloads", name) for name in names]

    yield ["", "StreamBus", *_KAFKAS]
    yield ["Syncs to disk before it acknowledges", "yes", "no", "yes"]
    for title, best, figures in (
        ("4 producers at 2,000 records/s, p99 to the consumer (ms)", min, load("service", "p99")),
        ("100 producers at 5,000 records/s, p99 to the consumer (ms)", min, load("fan-in", "p99")),
        ("One core, a record per request (records/s)", max, row("cost", "one record per request")),
        ("One core, batches of 200 KB (records/s)", max, row("cost", "batches of 200 KB")),
        ("Saturated by 100 connections (records/s)", max, row("overload", "fleet: busy client")),
        ("Broker memory at 2,000 records/s (MB)", min, load("service", "memory")),
    ):
        yield _with_best_in_bold(title, best, figures)


def _speed_beside_peers(results: Recorded) -> Lines:
    """The README's second table."""

    def row(what: str, mode: str = "with fsync") -> list[float | None]:
        return [results.figure("peers", f"{mode}: {what}", name) for name in ("", *_PEERS)]

    unsynced_send = row("one blocking send, p50", "without fsync")
    yield ["", "StreamBus", *_PEERS]
    for title, best, figures in (
        ("One `send`, median (ms)", min, row("one async send, p50")),
        ("One blocking `send` if no server syncs, median (ms)", min, unsynced_send),
        ("From `send` to a consumer, median (ms)", min, row("send to a group member, p50")),
        ("64 tasks that each wait for their `send` (records/s)", max, row("64 tasks")),
        ("One consumer reading a backlog (records/s)", max, row("backlog")),
    ):
        yield _with_best_in_bold(title, best, figures)


def _latency(results: Recorded) -> Lines:
    def cell(name: str) -> str:
        p50, p99, overdue = (
            results.rows("workloads", f"{name}: {metric}")[0]
            for metric in ("p50", "p99", "overdue")
        )
        low, high = (two_digits(pick(p99["repeats"])) for pick in (min, max))
        text = f"{two_digits(p50['figure'])} / {two_digits(p99['figure'])} [{low}–{high}]"
        return "≥ " * any(overdue["repeats"]) + text

    yield ["Latency in ms, p50 / p99 [range of p99]", *SYSTEMS.values()]
    for shape in SHAPES:
        yield [shape, *(cell(f"{shape}: {system}") for system in SYSTEMS)]


def _memory(results: Recorded) -> Lines:
    yield ["Peak memory of a broker in MB", *SHAPES]
    for title, system in (("Kafka", "kafka"), ("StreamBus", "listener")):
        names = (f"{shape}: {system}: memory" for shape in SHAPES)
        yield [title, *(two_digits(results.figure("workloads", name)) for name in names)]


def _cost(results: Recorded) -> Lines:
    titles = (
        ("One record of 300 bytes in each request", "one record per request"),
        ("50 batches of two records of 500 bytes in each request", "50 small batches per request"),
        ("Batches of 500 records of 100 bytes", "batches of 500 small records"),
        ("Batches of 100 records of 2,000 bytes", "batches of 200 KB"),
    )
    yield ["Records/s", "StreamBus", *_KAFKAS]
    yield from _beside(results, "cost", _KAFKAS, titles)


def _overload(results: Recorded) -> Lines:
    def cell(shape: str, baseline: str, *names: str) -> str:
        figures = [results.figure("overload", f"{shape}: {name}", baseline) for name in names]
        return "–" if None in figures else " / ".join(map(two_digits, figures))

    quiet = ("quiet producer, p50", "quiet producer, p99")
    columns = {
        "Busy client, records/s": ("", "busy client"),
        "On Kafka": ("Kafka", "busy client"),
        "Records per batch": ("", "busy client's batches"),
        "Quiet producer, p50 / p99 in ms": ("", *quiet),
        "On Kafka, in ms": ("Kafka", *quiet),
    }
    yield ["Shape", *columns]
    for shape in (
        *("idle", "bulk", "fleet", "clients", "secure", "unaccelerated"),
        *("librdkafka", "cluster", "idempotent", "slow-link"),
    ):
        if results.rows("overload", f"{shape}: {quiet[0]}"):
            title = "no busy client" if shape == "idle" else shape
            yield [title, *(cell(shape, *column) for column in columns.values())]


def _move(results: Recorded) -> Lines:
    titles = (
        ("Quiet producer, p50 in ms", "move: quiet producer, p50"),
        ("Quiet producer, p99 in ms", "move: quiet producer, p99"),
        ("The copy, in MB/s", "move: copy"),
    )
    yield ["During a reassignment", "StreamBus", "Kafka"]
    yield from _beside(results, "overload", ["Kafka"], titles)


def _peers(results: Recorded) -> Lines:
    def cell(what: str, system: str) -> str:
        modes = ("with fsync", "without fsync")
        synced, unsynced = (results.figure("peers", f"{mode}: {what}", system) for mode in modes)
        return two_digits(synced) + (f" ({two_digits(unsynced)})" if unsynced else "")

    yield ["With fsync (and without)", "StreamBus", *_PEERS]
    for title, what in (
        ("One async `send`, p50 in ms", "one async send, p50"),
        ("One async `send`, p99 in ms", "one async send, p99"),
        ("One blocking `send`, p50 in ms", "one blocking send, p50"),
        ("Async `send` at 200 a second, p50 in ms", "paced async send, p50"),
        ("Blocking `send` at 200 a second, p50 in ms", "paced blocking send, p50"),
        ("From `send` to a group member, p50 in ms", "send to a group member, p50"),
        ("Server CPU for each delivered record, in µs", "server CPU per delivered record"),
        ("4 threads, records/s", "4 threads"),
        ("16 threads, records/s", "16 threads"),
        ("64 tasks, records/s", "64 tasks"),
        ("64 tasks, longest wait in ms", "64 tasks, wait, maximum"),
        ("`submit` without waiting, records/s", "submit"),
        ("Reading a backlog, records/s", "backlog"),
        ("Idle server, ms of CPU per second", "idle server CPU"),
        ("Idle client, ms of CPU per second", "idle client CPU"),
    ):
        yield [title, *(cell(what, system) for system in ("", *_PEERS))]


def _queues(results: Recorded) -> Lines:
    baselines = ("Kafka", "JetStream", "Celery")
    titles = (
        ("From `send` to the handler, p50 in ms", "send to handler, median, native"),
        *(
            (
                f"Jobs/s, written in batches of {size}, {handler}",
                f"throughput, written in batches of {size}, native, {handler}",
            )
            for size in ("100", "5,000")
            for handler in ("handler per record", "batch handler")
        ),
        (
            "Seconds for one batch of 1,000 jobs of 50 ms, 16 members",
            "1,000 jobs of 50 ms in one batch, 16 members, native",
        ),
        ("Empty jobs/s of `streambus worker`", "streambus worker, empty jobs"),
    )
    yield ["", "StreamBus", *baselines]
    yield from _beside(results, "queues", baselines, titles)


def _lookups(results: Recorded) -> Lines:
    baselines = ("Redis", "NATS", "Celery")
    titles = (
        ("One blocking `get`, p50 in ms", lookups.BLOCKING),
        (
            "One blocking `get` after a bulk load, p50 in ms",
            lookups.LARGE_BATCHES,
        ),
        ("One async `get`, p50 in ms", lookups.ASYNC),
        ("64 tasks, gets/s", lookups.TASKS),
        ("An empty job from `send` to its result, p50 in ms", lookups.RESULT),
        ("Broker CPU for each indexed record, in µs", lookups.CPU),
        ("Broker memory with a million keys, in MB", lookups.MEMORY),
        ("Rebuilding the index, records/s", lookups.REBUILD),
    )
    yield ["", "StreamBus", *baselines]
    yield from _beside(results, "lookups", baselines, titles)


def _replication(results: Recorded) -> Lines:
    titles = (
        ("One `send`, p50 in ms", "send, acks=all, 3 replicas, p50"),
        ("One `send`, p99 in ms", "send, acks=all, 3 replicas, p99"),
        ("Batches of 1,000, records/s", "produce, batched, acks=all, 3 replicas"),
    )
    yield ["", "Three replicas", "One broker"]
    yield from _beside(results, "cluster", ["one broker"], titles)


def _failover(results: Recorded) -> Lines:
    yield ["Seconds until the next acknowledged record", "Median", "Longest"]
    for title, what in (
        ("The leader is killed", "leader killed to next record"),
        ("It is killed, with 10,000 partitions", "10,000 partitions: leader killed to next record"),
        ("The leader hangs", "leader paused until the next acknowledged record"),
    ):
        figures = (results.figure("cluster", f"{what}, {each}") for each in ("median", "max"))
        yield [title, *map(two_digits, figures)]


def _storage(results: Recorded) -> Lines:
    baselines = ("RocksDB", "LevelDB", "LMDB", "SQLite")

    def cell(what: str, baseline: str) -> str:
        figures = (results.figure("storage", f"{x} B: {what}", baseline) for x in (100, 1000))
        return " / ".join(map(two_digits, figures))

    yield ["µs per operation, values of 100 B / 1 KB", "StreamBus", *baselines]
    for title, what in (
        ("Load in batches of 1,000, per record", "load"),
        ("YCSB A: 50% reads, 50% updates", "YCSB A"),
        ("YCSB B: 95% reads, 5% updates", "YCSB B"),
        ("YCSB C: reads", "YCSB C"),
        ("YCSB D: reads of the latest records, 5% inserts", "YCSB D"),
        ("YCSB E: scans of up to 100 records, 5% inserts", "YCSB E"),
        ("YCSB F: 50% reads, 50% read-modify-writes", "YCSB F"),
        ("Random puts", "random puts"),
        ("Random reads", "random reads"),
        ("Random reads, while a thread writes up to 2 MB/s", "reads beside a writer"),
        ("A scan with a limit of 10", "scan with a limit"),
        ("A scan without a limit, left after 10 records", "scan left early"),
        ("All 8 or so records under a prefix", "prefix"),
        ("A full scan, per record", "full scan"),
        ("A queue: put, read the first key, delete it", "queue"),
        ("The longest operation during flushes, in ms", "updates during flushes, maximum"),
    ):
        if results.rows("storage", f"100 B: {what}"):
            yield [title, *(cell(what, baseline) for baseline in ("", *baselines))]


def _raft(results: Recorded) -> Lines:
    yield ["Command", "One client, p50 in µs", "1,000 clients, commands/s", "With PySyncObj"]
    for size in ("1 KiB", "64 KiB"):
        columns = (("1 client", ""), ("1,000 clients", ""), ("1,000 clients", "PySyncObj"))
        figures = (
            results.figure("raft", f"on disk, 3 processes, {size}, {clients}", baseline)
            for clients, baseline in columns
        )
        yield [size, *map(two_digits, figures)]


def _unit_costs(results: Recorded) -> Lines:
    titles = {(x, stage): f"{stage}, `{x}`" for x in CLIENTS for stage in STAGES}
    titles[TRANSLATED, "fetch"] = "fetch, `kafka` readers of `native` records"
    yield ["µs of CPU per", *UNITS]
    for (client, stage), title in titles.items():
        costs = [results.figure("capacity", cost_name(client, stage, unit)) for unit in UNITS]
        if None not in costs:
            yield [title, *(two_digits(round(each, 1)) for each in costs)]


def _checks(results: Recorded) -> Lines:
    yield ["Load", "Predicted cores", "Measured cores"]
    for title, what in (
        ("400 records/s of 1,000 bytes, Kafka client, one broker", "orders"),
        ("40,000 records/s of 1,000 bytes, Kafka client, one broker", "logs"),
        ("The example above, with its three brokers sharing one machine", "replicated"),
    ):
        yield [title, *(f"{results.figure('capacity', what, x):.2f}" for x in ("", "measured"))]


def _removal(results: Recorded) -> Lines:
    titles = (
        ("Compacting 100 MB: read and written", "compact 100 MB: read and written"),
        ("Expiring 50 MB early: read and written", "expire 50 MB: read and written"),
        ("Deleting a topic of 6 MB: read and written", "delete a topic of 6 MB: read and written"),
        ("The later purge: written", "purge: written"),
        ("Temporary space", "temporary space, maximum"),
    )
    yield ["MB", "Broker of 10 GB", "Broker of 1 GB"]
    yield from _beside(results, "removal", ["at 1 GB:"], titles)


TABLES: dict[str, Callable[[Recorded], Lines]] = {
    "speed_beside_kafka": _speed_beside_kafka,
    "speed_beside_peers": _speed_beside_peers,
    "latency": _latency,
    "memory": _memory,
    "cost": _cost,
    "overload": _overload,
    "move": _move,
    "peers": _peers,
    "queues": _queues,
    "lookups": _lookups,
    "replication": _replication,
    "failover": _failover,
    "storage": _storage,
    "raft": _raft,
    "costs": _unit_costs,
    "checks": _checks,
    "removal": _removal,
}


def render(name: str, results: Recorded) -> str:
    """Return one of `TABLES` as Markdown."""
    heading, *rows = TABLES[name](results)
    lines = [heading, ["---", *["---:"] * (len(heading) - 1)], *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)
