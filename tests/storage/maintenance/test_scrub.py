"""Scrubbing finds corruption in unread data; rewriting the values in one batch repairs it."""

from __future__ import annotations

import gc
import time
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from streambus_storage import CorruptionError, Damage, LSMTree, Options, WriteBatch

if TYPE_CHECKING:
    from collections.abc import Iterator

VALUES = {b"%05d" % number: b"%d" % number * 40 for number in range(3_000)}
OPTIONS = Options(block_bytes=1024, cache_bytes=0)  # everything is read from the disk


def filled(path: Path) -> LSMTree:
    tree = LSMTree.open(path / "tree", OPTIONS)
    for key, value in VALUES.items():
        tree.put(key, value)
    tree.put(b"02000x", b"large" * 20_000)  # lies raw in the table
    tree.flush()
    return tree


def flip(path: str, offset: int) -> None:
    """Turn one bit of a file."""
    with open(path, "r+b") as file:
        file.seek(offset)
        (byte,) = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ 4]))


def damages(tree: LSMTree) -> list[Damage]:
    return [step.damage for step in tree.scrub() if step.damage is not None]


def tree_part(everything: dict[bytes, bytes], damage: Damage) -> Iterator[tuple[bytes, bytes]]:
    return (pair for pair in everything.items() if damage.start <= pair[0] < damage.stop)


def table_of(tree: LSMTree) -> Path:
    return max(Path(tree.path).glob("*.sst"), key=lambda file: file.stat().st_size)


def test_intact_tree_is_read_whole(tmp_path: Path) -> None:
    with filled(tmp_path) as tree:
        steps = list(tree.scrub())
        assert not any(step.damage for step in steps)
        assert sum(step.size_bytes for step in steps) >= 0.9 * table_of(tree).stat().st_size


@pytest.mark.parametrize("share", [0.1, 0.5, 0.9, 1.0])
def test_flipped_bit_is_found_and_repaired(tmp_path: Path, share: float) -> None:
    """In blocks, in the large value, and in the footer, after which the whole table is replaced."""
    with filled(tmp_path) as tree:
        everything = dict(tree.scan())
        path = table_of(tree)
        flip(str(path), int(share * (path.stat().st_size - 1)))
        (damage,) = damages(tree)
        assert damage.path == str(path)
        lost = {
            key: value for key, value in everything.items() if damage.start <= key < damage.stop
        }
        assert lost
        assert len(lost) < 100 or share == 1.0
        found = tree.locate_damage(CorruptionError(damage.path, damage.offset, "met by a reader"))
        assert found == damage
        fix = WriteBatch()
        fix.delete_range(damage.start, damage.stop)
        for key, value in lost.items():
            fix.put(key, value)
        tree.write(fix)
        assert damages(tree) == []
        for _ in range(2):
            assert dict(tree.scan()) == everything
            assert dict(tree.scan(reverse=True)) == everything
            assert all(tree.get(key) == value for key, value in lost.items())
            tree.compact()
        assert tree.verify()
    with LSMTree.open(tmp_path / "tree", OPTIONS) as tree:
        assert dict(tree.scan()) == everything


def test_corruption_that_was_repaired_and_merged_ahead_of_scrub_is_not_reported(
    tmp_path: Path,
) -> None:
    """The merge drops the range delete that hid the damage; the scrub still holds the old table."""
    with filled(tmp_path) as tree:
        everything = dict(tree.scan())
        path = table_of(tree)
        flip(str(path), path.stat().st_size // 2)
        slow = tree.scrub()
        next(slow)
        (damage,) = damages(tree)
        repair = WriteBatch()
        repair.delete_range(damage.start, damage.stop)
        for key, value in tree_part(everything, damage):
            repair.put(key, value)
        tree.write(repair)
        tree.compact()
        assert [step.damage for step in slow if step.damage is not None] == []


def large_values(path: Path, *, in_log: bool = False) -> LSMTree:
    """Twenty raw values, whose places lie in one block."""
    tree = LSMTree.open(path / "tree", Options(raw_values_in_log=in_log))
    for number in range(20):
        tree.put(b"%02d" % number, b"%02d" % number * 2_500)
    tree.flush()
    return tree


def corrupt(tree: LSMTree, *keys: bytes) -> None:
    for key in keys:
        place = tree.locate(key)
        assert place is not None
        flip(place.path, place.offset + 10)


def ranges(tree: LSMTree) -> list[tuple[bytes, bytes]]:
    return [(each.start, each.stop) for each in damages(tree)]


@pytest.mark.parametrize("in_log", [False, True])
def test_each_corrupt_value_of_block_is_reported_until_it_is_repaired(
    tmp_path: Path, in_log: bool
) -> None:
    with large_values(tmp_path, in_log=in_log) as tree:
        corrupt(tree, b"03", b"11")
        assert ranges(tree) == [(b"03", b"03\0"), (b"11", b"11\0")]
        with pytest.raises(CorruptionError) as caught:
            tree.get(b"11")
        assert tree.locate_damage(caught.value) == damages(tree)[1]
        with tree.batch() as fix:
            fix.delete_range(b"03", b"03\0")
            fix.put(b"03", b"from elsewhere")
        assert ranges(tree) == [(b"11", b"11\0")]


def test_adjacent_corrupt_values_are_reported_together(tmp_path: Path) -> None:
    with large_values(tmp_path) as tree:
        corrupt(tree, b"03", b"04", b"05", b"07")
        assert ranges(tree) == [(b"03", b"05\0"), (b"07", b"07\0")]
        with pytest.raises(CorruptionError) as caught:
            tree.get(b"04")
        assert tree.locate_damage(caught.value) == damages(tree)[0]


def test_removed_segment_is_reported_while_it_is_still_open(tmp_path: Path) -> None:
    with large_values(tmp_path, in_log=True) as tree:
        place = tree.locate(b"00")
        assert place is not None
        assert tree[b"00"]
        Path(place.path).unlink()
        assert [(each.path, each.start, each.stop) for each in damages(tree)] == [
            (place.path, b"00", b"19\0")
        ]
        assert not tree.verify()


@pytest.mark.parametrize("share", [0.3, 1.0])
def test_verify_reads_the_disk_and_not_the_cache(tmp_path: Path, share: float) -> None:
    with LSMTree.open(tmp_path / "tree") as tree:
        tree.ingest(VALUES.items())
        assert dict(tree.scan()) == VALUES
        path = table_of(tree)
        flip(str(path), int(share * (path.stat().st_size - 1)))
        assert [each.path for each in tree.verify().problems] == [str(path)]


def test_a_failed_scan_keeps_no_merged_table_until_a_garbage_collection(tmp_path: Path) -> None:
    def read_into_the_damage(tree: LSMTree) -> None:
        scan = tree.scan()
        for _ in range(2):  # the error is raised again
            try:
                list(scan)
            except CorruptionError:
                continue
            pytest.fail("the damage looks like the end")

    with filled(tmp_path) as tree:
        damaged = table_of(tree)
        flip(str(damaged), 10_000)
        gc.disable()
        try:
            read_into_the_damage(tree)
            (damage,) = damages(tree)
            tree.delete_range(damage.start, damage.stop)
            tree.compact()
            deadline = time.monotonic() + 30
            while damaged.exists():  # a worker removes it, after it has answered
                assert time.monotonic() < deadline
                tree.compact()
        finally:
            gc.enable()
