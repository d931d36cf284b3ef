"""Random operation sequences on which a tree must match RocksDB (rocksdict) and diskcache.

RocksDB is the reference for named trees, batches across them, range deletes, limits, counts and
secondary instances. diskcache is the reference for TTL. ``python -m tests.storage.peer_walks``
records their results; it needs both packages.
"""

from __future__ import annotations

import json
import random
import tempfile
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from tests.storage.peers import random_key

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

WALKS = Path(__file__).with_name("peer_walks.json")
FAMILIES = ("a", "ab", "b")
LIMIT = 3
_STEPS = 120


def family_steps() -> Iterator[tuple[list[tuple[str, str, list[bytes]]], bool, str, bytes]]:
    """Yield a batch (family, method, arguments), whether the reader catches up, and a place."""
    source = random.Random(2)
    for step in range(_STEPS):
        batch = []
        for method in source.choices(("put", "delete", "delete_range"), (12, 3, 1), k=4):
            key, other = random_key(source).encode(), random_key(source).encode()
            arguments = {"put": [key, b"%d" % step], "delete": [key]}.get(method)
            batch.append((source.choice(FAMILIES), method, arguments or sorted((key, other))))
        yield batch, source.random() < 0.3, source.choice(FAMILIES), random_key(source).encode()


def cache_steps() -> Iterator[tuple[int, bytes, int | None, bytes]]:
    """Yield the time, a key to write with its time to live, and a key to read."""
    source = random.Random(3)
    for now in range(1_000, 1_000 + _STEPS):
        written, read = source.choices((b"a", b"b", b"c"), k=2)
        yield now, written, source.choice((None, 1, 2, 5)), read


def format_result(count: int, entries: Iterable[Any]) -> str:
    """Format a result as the number of keys and some entries."""
    return " ".join([str(count), *(b"=".join(entry).decode() for entry in entries)])


def _run_rocksdb(folder: str) -> Iterator[str]:
    from rocksdict import AccessType, Options, Rdict, WriteBatch

    writer = Rdict(f"{folder}/writer", Options(raw_mode=True))
    for name in FAMILIES:
        writer.create_column_family(name, Options(raw_mode=True))
    reader = Rdict(f"{folder}/writer", access_type=AccessType.secondary(f"{folder}/reader"))
    for operations, catches_up, family, start in family_steps():
        batch = WriteBatch(raw_mode=True)
        for name, method, arguments in operations:
            getattr(batch, method)(*arguments, writer.get_column_family_handle(name))
        writer.write(batch)
        if catches_up:
            reader.try_catch_up_with_primary()
        yield " | ".join(
            format_result(len(list(part.keys())), islice(part.items(from_key=start), LIMIT))
            for part in (writer.get_column_family(family), reader.get_column_family(family))
        )


def _run_diskcache(folder: str) -> Iterator[str]:
    from diskcache import Cache

    with Cache(f"{folder}/cache") as cache:
        for now, written, ttl_seconds, read in cache_steps():
            with patch("time.time", return_value=now):
                cache.set(written, b"%d" % now, expire=ttl_seconds)
                value, deadline = cache.get(read, expire_time=True)
            yield f"{value.decode()} {deadline and deadline - now}" if value else "missing"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        answers = {"rocksdb": [*_run_rocksdb(scratch)], "diskcache": [*_run_diskcache(scratch)]}
    WALKS.write_text(json.dumps(answers, indent=0) + "\n", "ascii")
