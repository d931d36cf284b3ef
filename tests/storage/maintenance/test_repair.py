"""Repairing and destroying trees on a simulated disk, with a power cut at each call."""

from __future__ import annotations

import contextlib
import functools
import random
from typing import TYPE_CHECKING

import pytest

from streambus_storage import (
    CorruptionError,
    DiskFullError,
    FormatVersionError,
    InvalidTypeError,
    LockedError,
    LSMTree,
    NotATreeError,
    TreeExistsError,
    destroy,
    repair,
)
from streambus_storage.testing import SimulatedWorld
from tests.storage.scenarios.disk import (
    PATH,
    SMALL,
    after_kill,
    contents,
    new_world,
    open_tree,
    record_cuts,
    written_log,
)
from tests.support.sizes import sized
from tests.support.slices import sliced

if TYPE_CHECKING:
    from pathlib import Path

    from streambus_storage import RepairReport

History = dict[bytes, list[bytes | None]]


def written(seed: int) -> tuple[SimulatedWorld, dict[bytes, bytes], History]:
    """A tree with several levels and a log, its contents, and each key's past values."""
    world, expected, history = _written(seed)
    return after_kill(world), expected, history


@functools.cache
def _written(seed: int) -> tuple[SimulatedWorld, dict[bytes, bytes], History]:
    source, world = random.Random(seed), new_world(seed)
    history: History = {}
    tree = open_tree(world, memtable_bytes=30_000)
    for number in range(900):
        key = b"%03d" % source.randrange(250)
        if source.random() < 0.85:
            value = b"%d " % number + source.randbytes(source.choice((5, 40, 600)))
            tree.put(key, value)
            history.setdefault(key, []).append(value)
        else:
            stop = b"%03d" % (int(key) + source.choice((1, 1, 5)))
            tree.delete_range(key, stop)
            for each in history:
                if key <= each < stop:
                    history[each].append(None)
        if number == 500:
            tree.compact()
    expected = dict(tree.scan())
    tree.close()
    return world, expected, history


def repaired(world: SimulatedWorld) -> RepairReport:
    return repair(PATH, world.options(**SMALL))


def doubtful(report: RepairReport, key: bytes) -> bool:
    """Whether the report says that this key may have lost a version."""
    return report.guessed or any(
        loss.lower is None or loss.upper is None or loss.lower <= key <= loss.upper
        for loss in report.lost
    )


@pytest.mark.parametrize("seed", range(sized(ci=4, drill=30)))
def test_repair_keeps_everything_not_reported_lost(seed: int) -> None:
    world, expected, history = written(seed % 6)
    source, disk = random.Random(seed), world.disk
    files = [path for path, size in disk.files().items() if size and not path.endswith("LOCK")]
    for path in source.sample(files, source.choice((1, 1, 2))):
        kind, size = source.random(), disk.files()[path]
        if kind < 0.15:
            disk.unlink(path)
        elif kind < 0.3:
            disk.shorten(path, source.randrange(size))
        else:
            disk.flip_bit(path, source.randrange(size), source.randrange(8))
    report = repaired(world)
    with open_tree(world) as tree:
        assert tree.verify()
        found = dict(tree.scan())
        tree.put(b"new", b"")
    for key in history:
        assert found.get(key) in [None, *history[key]], "a value that nobody has written"
        if not doubtful(report, key):
            assert found.get(key) == expected.get(key)
    if not report.guessed:
        assert len(found) > len(expected) // 2
    assert len(contents(world)) == len(found) + 1


def test_intact_tree_loses_nothing_by_repair() -> None:
    world, expected, _ = written(1)
    report = repaired(world)
    assert report
    assert (report.rewritten, report.damaged) == (0, [])
    assert report.tables > 3
    assert contents(world) == expected


def test_missing_manifest_is_rebuilt_from_tables() -> None:
    world, expected, _ = written(2)
    for path in list(world.disk.files()):
        if "MANIFEST" in path or "CURRENT" in path:
            world.disk.unlink(path)
    with pytest.raises(CorruptionError):
        open_tree(world)
    report = repaired(world)
    assert report.guessed
    assert not report
    assert expected.keys() <= contents(world).keys()
    assert any(path.endswith(".damaged") for path in world.disk.files()), "its owner must notice"


def test_records_after_corrupt_record_are_recovered() -> None:
    world = new_world()
    with open_tree(world) as tree:
        for number in range(10):
            tree.put(b"%d" % number, b"v" * 50)
        tree.sync()
        world = after_kill(world)
    log = written_log(world.disk)
    place = world.disk.content(log).index(b"4" + b"v" * 50)
    world.disk.flip_bit(log, place + 5)
    with pytest.raises(CorruptionError):
        open_tree(world)
    report = repaired(world)
    [loss] = report.lost
    assert "checksum" in loss.reason
    assert report.log_entries == 9
    assert report.damaged == [log.rpartition("/")[2] + ".damaged"]
    assert list(contents(world)) == [b"%d" % number for number in range(10) if number != 4]


@pytest.mark.parametrize("seed", range(sliced(ci=1, full=2)))
def test_power_cut_during_a_repair_leaves_a_tree_that_can_be_repaired(seed: int) -> None:
    world, _, _ = written(seed)
    table = next(path for path in world.disk.files() if path.endswith(".sst"))
    world.disk.flip_bit(table, 10)
    disks = record_cuts(world)
    report = repaired(world)
    world.disk.on_call = None
    after = contents(world)
    for disk in disks[:: max(1, len(disks) // 20)]:
        cut = SimulatedWorld(disk=disk)
        again = repaired(cut)
        assert not again.guessed
        assert len(again.lost) <= len(report.lost)
        assert contents(cut) == after


def test_repair_without_space_changes_nothing() -> None:
    world, _, _ = written(3)
    world.disk.flip_bit(next(p for p in world.disk.files() if p.endswith(".sst")), 10)
    before = {path: world.disk.content(path) for path in world.disk.files()}
    world.disk.capacity_bytes = world.disk.used_bytes + 500
    with pytest.raises(DiskFullError):
        repaired(world)
    after = {path: world.disk.content(path) for path in world.disk.files()}
    assert {path: after[path] for path in before if "LOCK" not in path}.items() <= before.items()
    world.disk.capacity_bytes = None
    assert repaired(world).rewritten == 1


def test_destroy_removes_tree_and_power_cut_leaves_it_empty() -> None:
    world, _, _ = written(4)
    disks = record_cuts(world)
    destroy(PATH, world.options(**SMALL))
    world.disk.on_call = None
    assert not world.disk.exists(PATH)
    whole = 0
    for number, disk in enumerate(disks):
        left = SimulatedWorld(disk=disk)
        if disk.exists(PATH):
            found = contents(left)
            whole += bool(found)
            assert not found or whole == number + 1, "it was empty before"
    assert 0 < whole < len(disks)


def test_a_tree_can_be_destroyed_on_a_full_disk() -> None:
    world, _, _ = written(4)
    world.disk.capacity_bytes = world.disk.used_bytes
    disks = record_cuts(world)
    destroy(PATH, world.options(**SMALL))
    world.disk.on_call = None
    assert not world.disk.exists(PATH)
    for disk in disks:  # whatever an interruption leaves, a second call removes
        left = SimulatedWorld(disk=disk)
        with contextlib.suppress(NotATreeError):
            destroy(PATH, left.options(**SMALL))
        assert not disk.exists(PATH) or disk.list_directory(PATH) in ([], ["LOCK"])


def test_destroy_and_repair_touch_nothing_else(tmp_path: Path) -> None:
    tree = LSMTree.open(tmp_path / "tree", error_if_exists=True)
    for work in (destroy, repair):
        with pytest.raises(LockedError):
            work(tmp_path / "tree")
    tree.put(b"a", b"1")
    tree.close()
    with pytest.raises(TreeExistsError, match="a tree already exists"):
        LSMTree.open(tmp_path / "tree", error_if_exists=True)
    (tmp_path / "tree" / "notes.txt").write_text("mine", "ascii")
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "notes.txt").write_text("mine", "ascii")
    for work in (repair, destroy):
        for wrong in ("other", "missing"):
            with pytest.raises(NotATreeError):
                work(tmp_path / wrong)
        with pytest.raises(InvalidTypeError):
            work(b"tree")  # type: ignore[arg-type]  # that is the test
        work(tmp_path / "tree")
    assert sorted(path.name for path in (tmp_path / "tree").iterdir()) == ["LOCK", "notes.txt"]
    with pytest.raises(NotATreeError):
        destroy(tmp_path / "tree")


def test_corrupt_large_value_loses_only_its_key() -> None:
    world = new_world()
    with open_tree(world) as tree:
        for number in range(5):
            tree.put(b"%d" % number, b"%d" % number * 1_000)
        tree.flush()
    tables = [path for path in world.disk.files() if path.endswith(".sst")]
    [table] = [path for path in tables if b"333" in world.disk.content(path)]
    world.disk.flip_bit(table, world.disk.content(table).index(b"333"))
    report = repaired(world)
    [loss] = report.lost
    assert (loss.lower, loss.upper, loss.entries) == (b"3", b"3", 1)
    assert report.damaged == [table.rpartition("/")[2] + ".damaged"]
    assert list(contents(world)) == [b"0", b"1", b"2", b"4"]
    destroy(PATH, world.options(**SMALL))
    assert not world.disk.exists(PATH)


def test_table_without_index_is_reported_with_its_keys() -> None:
    world = new_world()
    with open_tree(world) as tree:
        for number in range(5):
            tree.put(b"%d" % number, b"")
        tree.flush()
        tree.put(b"9", b"")
    table = next(path for path in world.disk.files() if path.endswith(".sst"))
    world.disk.shorten(table, world.disk.files()[table] - 1)
    for _ in range(2):  # the second time the file is there under both names
        report = repaired(world)
        assert contents(world) == {b"9": b""}
    world.disk.unlink(next(path for path in world.disk.files() if "MANIFEST" in path))
    report = repaired(world)
    assert (report.guessed, report.lost) == (True, [])


def test_intact_manifest_is_used_when_current_is_corrupt() -> None:
    world, expected, _ = written(2)
    world.disk.flip_bit(f"{PATH}/CURRENT", 3)
    report = repaired(world)
    assert report
    assert report.damaged == ["CURRENT.damaged"]
    assert contents(world) == expected


def files_of(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


@pytest.mark.parametrize(("pattern", "at"), [("*.sst", -12), ("*.wal", 8), ("MANIFEST-*", 8)])
@pytest.mark.parametrize("version", [0, 77])
def test_unknown_format_version_is_refused_untouched(
    tmp_path: Path, pattern: str, at: int, version: int
) -> None:
    with LSMTree.open(tmp_path) as tree:
        tree.put(b"a", b"1")
        tree.flush()
    (tmp_path / "CURRENT").unlink()  # real damage, which must not be repaired either
    path = max(tmp_path.glob(pattern))
    data = bytearray(path.read_bytes())
    data[at] = version
    data[at - 4 if at < 0 else at + 4] ^= 1  # the other fields have another meaning, too
    path.write_bytes(data)
    before = files_of(tmp_path)
    with pytest.raises(FormatVersionError) as refusal:
        repair(tmp_path)
    assert (refusal.value.path, refusal.value.found) == (str(path), version)
    assert files_of(tmp_path) == before


def test_flipped_bit_in_version_field_is_corruption() -> None:
    world, _, _ = written(1)
    table = next(path for path in world.disk.files() if path.endswith(".sst"))
    world.disk.flip_bit(table, world.disk.files()[table] - 12, 5)
    assert repaired(world).damaged == [table.rpartition("/")[2] + ".damaged"]
