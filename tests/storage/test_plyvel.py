"""The plyvel-compatible API matches the results that `plyvel_walks` recorded from plyvel."""

from __future__ import annotations

import json
import os
from typing import TYPE_CHECKING

import pytest

from streambus_storage import plyvel
from tests.storage.plyvel_walks import RECORD, fill, walk

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


@pytest.fixture
def database(tmp_path: Path) -> Iterator[plyvel.DB]:
    with plyvel.DB(tmp_path / "db", create_if_missing=True, error_if_exists=True) as opened:
        yield opened


def test_iterators_match_plyvel(database: plyvel.DB) -> None:
    fill(database)
    rows = json.loads(RECORD.read_text("ascii"))
    assert len(rows) > 200
    for given, steps, answers in rows:
        assert walk(database, given, steps) == answers, (given, steps)


def test_entries_have_requested_form(database: plyvel.DB) -> None:
    database.put(b"key", b"value")
    assert list(database) == [(b"key", b"value")]
    for with_key, with_value, entry in (
        (True, False, b"key"),
        (False, True, b"value"),
        (False, False, None),
    ):
        found = database.iterator(include_key=with_key, include_value=with_value)
        assert next(found) == entry
        assert found.prev() == entry
    with pytest.raises(TypeError, match="not supported"):
        b"key" in database  # noqa: B015 - what it raises is the test
    with pytest.raises(TypeError, match="prefix"):
        database.iterator(prefix=b"k", start=b"k")


def test_batches_write_at_the_end_of_their_block(database: plyvel.DB) -> None:
    part = database.prefixed_db(b"a/")
    with pytest.raises(ValueError, match="mine"), part.write_batch() as batch:
        batch.put(b"1", b"")
        raise ValueError("mine")
    with pytest.raises(ValueError, match="mine"), database.write_batch(transaction=True) as batch:
        batch.put(b"2", b"")
        raise ValueError("mine")
    other = database.write_batch(sync=True)
    other.put(b"3", b"")
    batch = part.write_batch()
    batch.delete(b"1")
    batch.append(other)
    assert batch.approximate_size() > 0
    batch.write()
    assert list(database.iterator(include_value=False)) == [b"3"]
    assert (part.prefix, part.db) == (b"a/", database)
    assert part.prefixed_db(b"b/").prefix == b"a/b/"


def test_snapshots_and_raw_iterators_are_isolated(database: plyvel.DB) -> None:
    fill(database)
    with database.snapshot() as moment:
        database.delete(b"a")
        raw = moment.raw_iterator()
        with pytest.raises(plyvel.IteratorInvalidError):
            raw.key()
        raw.seek_to_first()
        assert raw.item() == (b"a", b"a")
        raw.next()
        raw.prev()
        assert raw.value() == moment.get(b"a") == b"a"
        raw.seek(b"bbc")
        assert raw.key() == b"c"
        raw.seek_to_last()
        raw.next()
        assert not raw.valid()
        assert database.get(b"a", b"gone") == b"gone"
    with pytest.raises(RuntimeError):
        moment.get(b"a")
    with raw:
        pass
    with pytest.raises(RuntimeError):
        raw.valid()


def test_errors_match_plyvel(tmp_path: Path) -> None:
    name = os.fspath(tmp_path / "db")
    with pytest.raises(plyvel.Error):
        plyvel.DB(name)
    database = plyvel.DB(name, create_if_missing=True, write_buffer_size=1 << 20, block_size=2048)
    database.put(b"k", b"v")
    with pytest.raises(plyvel.IOError):
        plyvel.DB(name)  # it is open
    with pytest.raises(TypeError):
        database.put("k", b"v")  # type: ignore[arg-type]  # a user's mistake
    iterator, batch = database.iterator(), database.write_batch()
    database.close()
    assert database.closed
    for call in (lambda: database.get(b"k"), lambda: next(iterator), lambda: batch.put(b"k", b"")):
        with pytest.raises(RuntimeError):
            call()
    for options, error in (
        ({"lru_cache_size": "much"}, TypeError),
        ({"compression": "zip"}, ValueError),
        ({"comparator_name": b"mine"}, ValueError),
        ({"comparator": b"mine", "comparator_name": b"mine"}, TypeError),
    ):
        with pytest.raises(error):
            plyvel.DB(name, **options)
    with pytest.raises(plyvel.Error):
        plyvel.DB(name, error_if_exists=True)
    (current,) = (tmp_path / "db").glob("CURRENT")
    current.write_bytes(b"damaged")
    with pytest.raises(plyvel.CorruptionError):
        plyvel.DB(name)
    plyvel.repair_db(name)
    with plyvel.DB(name) as database:
        assert database.get(b"k") == b"v"
    for _ in range(2):  # destroying a missing database does nothing
        plyvel.destroy_db(name)
        assert not os.path.lexists(name)


def test_compaction_sizes_and_properties(database: plyvel.DB) -> None:
    fill(database)
    database.compact_range()
    assert database.approximate_size(b"a", b"d") > 0
    assert len(database.approximate_sizes((b"a", b"b"), (b"b", b"c"))) == 2
    assert database.get_property(b"leveldb.num-files-at-level5") == b"1"
    for name in (b"leveldb.stats", b"leveldb.sstables", b"leveldb.approximate-memory-usage"):
        assert database.get_property(name)
    assert database.get_property(b"leveldb.unknown") is None
    assert "db" in repr(database)
