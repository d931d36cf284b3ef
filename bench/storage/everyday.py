"""Reads as applications do them: short scans beside writes, and more data than the cache holds.

Times are the calling thread's CPU time, because wall time on a busy machine mostly measures other
programs. An engine's background work does not count.
"""

from __future__ import annotations

import random
import time
from functools import partial
from itertools import accumulate
from typing import TYPE_CHECKING

from bench.report import Row, interleave, ratio_at_most
from bench.storage import contenders as engines
from bench.storage.arena import Workspace, random_pairs
from bench.storage.points import WRITERS, Samples, gets, rows

if TYPE_CHECKING:
    from collections.abc import Callable

    from bench.report import Target
    from bench.storage.contenders import Contender

now = time.thread_time

SCANS = 2_000
GETS = 20_000
SMALL_CACHE_BYTES = 32 << 20
LARGE_VALUES = 20_000
LARGE_VALUE_BYTES = 10_000
ZIPF_EXPONENT = 0.99


def _names(arena: Workspace) -> list[str]:
    return [name for name in WRITERS if name in arena.makers]


def _scan_each(contender: Contender, starts: list[bytes], count: int) -> float:
    """µs for a scan of ``count`` entries from each start."""
    begin = now()
    for start in starts:
        contender.scan_from(start, count)
    return (now() - begin) / len(starts) * 1e6


def scans_with_writes(arena: Workspace) -> list[Row]:
    """Scans of 10 entries right after the writes, and in turns with them."""
    pairs = arena.pairs[:200_000]
    starts = [random.Random(arena.seed + at).randbytes(16) for at in range(SCANS)]
    fresh = random_pairs(SCANS, arena.seed + 3)

    def after(name: str) -> float:
        with arena.fresh(name, "after") as contender:
            for key, value in pairs:
                contender.put(key, value)
            return _scan_each(contender, starts, 10)

    def in_turns(name: str) -> float:
        with arena.fresh(name, "turns") as contender:
            for key, value in pairs:
                contender.put(key, value)
            begin = now()
            for (key, value), start in zip(fresh, starts, strict=True):
                contender.put(key, value)
                contender.scan_from(start, 10)
            return (now() - begin) / len(starts) * 1e6

    def each(work: Callable[[str], float]) -> Samples:
        return interleave({n: partial(work, n) for n in _names(arena)}, repeats=arena.repeats)

    limit = {"RocksDB": ratio_at_most(5.0)}
    after_what = f"scan of 10 right after {len(pairs):,} puts"
    return [
        *rows(after_what, each(after), "µs", limit),
        *rows(
            "alternating put and scan of 10", each(in_turns), "µs", limit, "after the initial puts"
        ),
    ]


def uncached_reads(arena: Workspace) -> list[Row]:
    """Settled data in a block cache of 32 MiB: gets, short scans, and opening."""
    names = _names(arena)
    source = random.Random(arena.seed)
    keys = [key for key, _ in arena.pairs]
    uniform = source.choices(keys, k=GETS)
    weights = accumulate(1 / rank**ZIPF_EXPONENT for rank in range(1, len(keys) + 1))
    skewed = source.choices(keys, cum_weights=list(weights), k=GETS)
    stranger = random.Random(arena.seed + 1_000_003)
    missing = [stranger.randbytes(16) for _ in range(GETS)]
    for name in names:
        arena.load(name, "beyond")

    def once_open(name: str) -> float:
        begin = now()
        contender = arena.open(name, "beyond", cache_bytes=SMALL_CACHE_BYTES)
        contender.get(uniform[0])
        taken = now() - begin
        contender.close()
        return taken * 1e3

    opened = {name: arena.open(name, "beyond", cache_bytes=SMALL_CACHE_BYTES) for name in names}

    def each(work: Callable[[Contender], float]) -> Samples:
        turns = {name: partial(work, opened[name]) for name in names}
        return interleave(turns, repeats=arena.repeats, warm_up=True)

    size = f"{arena.entries * 116 / 1e6:.0f} MB, cache {SMALL_CACHE_BYTES >> 20} MiB"
    twice: dict[str, Target] = {"RocksDB": ratio_at_most(2.0)}
    once: dict[str, Target] = {"RocksDB": ratio_at_most(1.0)}
    try:
        made = [
            *rows("get, uniform", each(lambda c: gets(c, uniform, now)), "µs", twice, size),
            *rows("get, Zipf 0.99", each(lambda c: gets(c, skewed, now)), "µs", twice, size),
            *rows("get, missing key", each(lambda c: gets(c, missing, now)), "µs", once, size),
            *rows("scan of 10", each(lambda c: _scan_each(c, missing[:SCANS], 10)), "µs", {}, size),
            *rows(
                "scan of 100", each(lambda c: _scan_each(c, missing[:SCANS], 100)), "µs", once, size
            ),
        ]
    finally:
        for contender in opened.values():
            contender.close()
    turns = {name: partial(once_open, name) for name in names}
    made += rows("open and one get", interleave(turns, repeats=arena.repeats), "ms", once, size)
    for name in names:
        engines.wipe(arena.path(name, "beyond"))
    return made


def key_only_scans(arena: Workspace) -> list[Row]:
    """The keys of large values, without the values."""
    names = _names(arena)
    value = random.Random(arena.seed).randbytes(LARGE_VALUE_BYTES)
    pairs = [(b"%08d" % number, value) for number in range(LARGE_VALUES)]
    for name in names:
        arena.load(name, "keys", pairs)
    opened = {name: arena.open(name, "keys", cache_bytes=SMALL_CACHE_BYTES) for name in names}

    def measure(contender: Contender) -> float:
        begin = now()
        count = sum(1 for _ in contender.all_keys())
        assert count == LARGE_VALUES, (contender.name, count)
        return (now() - begin) / count * 1e6

    try:
        turns = {name: partial(measure, opened[name]) for name in names}
        samples = interleave(turns, repeats=arena.repeats, warm_up=True)
    finally:
        for name, contender in opened.items():
            contender.close()
            engines.wipe(arena.path(name, "keys"))
    note = f"{LARGE_VALUES:,} values of {LARGE_VALUE_BYTES:,} bytes"
    return rows("key-only scan, per key", samples, "µs", {"LevelDB": ratio_at_most(2.0)}, note)
