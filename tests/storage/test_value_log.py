"""The value log: values are written once, and unreferenced segments are deleted."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import pytest

from streambus_storage import CorruptionError, DiskFullError, LSMTree, Options, repair
from streambus_storage.testing import SimulatedWorld

if TYPE_CHECKING:
    from pathlib import Path

LARGE = 5_000


def partition_of(key: bytes) -> bytes:
    return key[:1]


def options(**others: Any) -> Options:
    return Options(
        **{
            "raw_values_in_log": True,
            "key_partitioner": partition_of,
            "partition_bytes": 1,
            "helper_processes": False,
            **others,
        }
    )


def value_of(number: int) -> bytes:
    return b"%08d" % number * (LARGE // 8)


def files(directory: Path, ending: str) -> dict[str, int]:
    found = {}
    for each in sorted(directory.glob(f"*{ending}")):
        with suppress(FileNotFoundError):  # a worker has deleted it just now
            found[each.name] = each.stat().st_size
    return found


def test_large_values_are_written_once_and_read_in_place(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree", options()) as tree:
        for number in range(50):
            tree.put(b"a%03d" % number, value_of(number))
        with tree.batch() as batch:
            batch.put(b"a-small", b"1")
            batch.delete(b"a-gone")
            for number in range(50, 90):
                batch.put(b"b%03d" % number, value_of(number))
        tree.flush()
        assert sum(files(tmp_path / "tree", ".sst").values()) < 10_000
        assert tree.stats().table_bytes > 90 * LARGE
        for number in range(90):
            key = b"%c%03d" % (97 + (number >= 50), number)
            place = tree.locate(key)
            assert place is not None
            assert place.path.endswith(".wal")
            with open(place.path, "rb") as file:
                file.seek(place.offset)
                assert file.read(place.length) == value_of(number) == tree[key]
        assert tree[b"a-small"] == b"1"
        assert tree.verify()
    with LSMTree.open(tmp_path / "tree") as tree:  # whatever the options are now
        assert [value for _, value in tree.scan(b"a0", b"c")] == [value_of(n) for n in range(90)]


def test_segment_is_deleted_with_last_referencing_table(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree", options(automatic_compaction=False)) as tree:
        for number in range(40):
            tree.put(b"%c%03d" % (97 + number % 2, number), value_of(number))
        tree.flush()
        (kept,) = (name for name, size in files(tmp_path / "tree", ".wal").items() if size > LARGE)
        tree.delete_range(b"a", b"b")
        tree.flush()
        assert kept in files(tmp_path / "tree", ".wal")  # b's values are there
        with tree.snapshot() as moment:
            tree.delete_range(b"b", b"c")
            tree.flush()
            assert moment[b"b001"] == value_of(1)  # a reader keeps it
        del moment
        tree.put(b"c", b"")
        tree.flush()
        assert kept not in files(tmp_path / "tree", ".wal")


def test_compaction_copies_values_out_of_mostly_dead_segment(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree", options()) as tree:
        for number in range(40):
            tree.put(b"%c%03d" % (97 + (number % 4 > 0), number), value_of(number))
        tree.flush()
        tree.delete_range(b"b", b"c")  # three quarters of the segment
        tree.flush()
        tree.compact(b"z")  # returns once the worker is idle
        scheduler = tree._store.scheduler
        assert scheduler.wait(lambda: not files(tmp_path / "tree", ".wal").get("000001.wal"), 30)
        place = tree.locate(b"a000")
        assert place is not None
        assert place.path.endswith(".sst")
        assert [value for _, value in tree.scan()] == [value_of(n) for n in range(0, 40, 4)]


def test_full_disk_reclaims_space_after_mass_deletion() -> None:
    world = SimulatedWorld(3)
    world.disk.capacity_bytes = 400_000
    given = world.options(
        raw_values_in_log=True,
        raw_value_bytes=64,
        memtable_bytes=40_000,
        key_partitioner=partition_of,
        partition_bytes=1,
        reserve_bytes=1,
        level0_slow=100,
        level0_stop=200,
    )
    with LSMTree.open("/tree", given) as tree:
        with pytest.raises(DiskFullError):
            for number in range(1_000):
                tree.put(b"%c%04d" % (97 + number % 3, number), b"x" * 1_000)
                world.scheduler.run_until_idle()
        used = world.disk.used_bytes
        tree.delete_range(b"a", b"c")
        for _ in range(10):
            world.clock.advance(10.0)
            world.scheduler.run_until_idle()
        assert world.disk.used_bytes < used / 2
        assert tree.count() > 80
        assert tree.verify()
        tree.put(b"z", b"there is room again")


def test_small_values_do_not_keep_a_segment(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree", options()) as tree:
        tree.put(b"large", value_of(1))
        for number in range(1_000):
            tree.put(b"%05d" % number, b"small" * 10)
        tree.flush()
        place = tree.locate(b"large")
        assert place is not None
        assert place.path.endswith(".sst")


def test_checkpoint_and_reader_have_the_values(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree", options()) as tree:
        for number in range(20):
            tree.put(b"a%03d" % number, value_of(number))
        tree.checkpoint(tmp_path / "copy")
        with LSMTree.open(tmp_path / "tree", read_only=True) as reader:
            tree.delete_range(None, None)
            tree.flush()
            tree.put(b"x", b"")
            tree.flush()
            assert reader[b"a007"] == value_of(7)  # though the writer has removed the file
    with LSMTree.open(tmp_path / "copy", options()) as copy:
        copy.put(b"b", value_of(99))  # new segments do not meet the kept one
        copy.flush()
        assert copy.count() == 21
        assert copy[b"a019"] == value_of(19)
        assert copy.verify()


def test_missing_or_corrupt_segment_is_reported_and_repaired(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree", options()) as tree:
        for number in range(20):
            tree.put(b"a%03d" % number, value_of(number))
        tree.flush()
        place = tree.locate(b"a003")
    assert place is not None
    with open(place.path, "r+b") as file:
        file.seek(place.offset + 10)
        file.write(b"?")
    with LSMTree.open(tmp_path / "tree", options()) as tree:
        with pytest.raises(CorruptionError, match="raw value") as caught:
            tree.get(b"a003")
        assert (caught.value.path, caught.value.offset) == (place.path, place.offset)
        damage = tree.locate_damage(caught.value)
        assert damage is not None
        assert (damage.start, damage.path) == (b"a003", place.path)
        assert tree[b"a004"] == value_of(4)
    report = repair(tmp_path / "tree")
    assert [(loss.path, loss.lower) for loss in report.lost] == [(place.path, b"a003")]
    assert os.path.basename(place.path) + ".damaged" in report.damaged
    with LSMTree.open(tmp_path / "tree", options()) as tree:
        assert tree.count() == 19
        tree.put(b"b", value_of(5))
        tree.flush()
        gone = tree.locate(b"b")
    assert gone is not None
    os.unlink(gone.path)
    with pytest.raises(CorruptionError, match="value log segment is missing"):
        LSMTree.open(tmp_path / "tree")


def test_values_are_found_without_the_manifest(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree", options()) as tree:
        for number in range(20):
            tree.put(b"a%03d" % number, value_of(number))
            if number == 10:
                tree.flush()
        tree.flush()
    for path in (tmp_path / "tree").glob("MANIFEST-*"):
        path.unlink()
    assert repair(tmp_path / "tree").guessed
    with LSMTree.open(tmp_path / "tree") as tree:
        assert [value for _, value in tree.scan()] == [value_of(n) for n in range(20)]


@pytest.mark.parametrize("name", ["tree", "copy"])
def test_a_repair_without_the_manifest_keeps_newer_writes(tmp_path: Path, name: str) -> None:
    with LSMTree.open(tmp_path / "tree", options(automatic_compaction=False)) as tree:
        for key in (b"a1", b"a2", b"a3"):
            tree.put(key, value_of(1))
        tree.flush()
        tree.put(b"a1", b"newer")
        tree.delete(b"a2")
        tree.checkpoint(tmp_path / "copy")
    LSMTree.open(tmp_path / name, options(automatic_compaction=False)).close()
    for path in (tmp_path / name).glob("MANIFEST-*"):
        path.unlink()
    assert repair(tmp_path / name).guessed
    with LSMTree.open(tmp_path / name) as tree:
        assert dict(tree.scan()) == {b"a1": b"newer", b"a3": value_of(1)}


def test_nothing_refers_to_a_log_that_was_not_synced() -> None:
    world = SimulatedWorld(7)
    tree = LSMTree.open("/tree", world.options(raw_values_in_log=True, raw_value_bytes=64))
    tree.put(b"a", b"x" * 1_000)
    tree.flush()
    tree.put(b"b", b"y")  # after the flush: it may be lost
    cut = world.power_cut("drop")
    with LSMTree.open("/tree", cut.options()) as again:
        assert again[b"a"] == b"x" * 1_000
        assert again.verify()
