"""Scrubbing finds damage in unread data; rewriting the values in one batch repairs it."""

from __future__ import annotations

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


def test_a_sound_tree_is_read_whole(tmp_path: Path) -> None:
    with filled(tmp_path) as tree:
        steps = list(tree.scrub())
        assert not any(step.damage for step in steps)
        assert sum(step.size_bytes for step in steps) >= 0.9 * table_of(tree).stat().st_size


@pytest.mark.parametrize("share", [0.1, 0.5, 0.9, 1.0])
def test_a_flipped_bit_is_found_and_mended(tmp_path: Path, share: float) -> None:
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
        mend = WriteBatch()
        mend.delete_range(damage.start, damage.stop)
        for key, value in lost.items():
            mend.put(key, value)
        tree.write(mend)
        assert damages(tree) == []
        for _ in range(2):
            assert dict(tree.scan()) == everything
            assert dict(tree.scan(reverse=True)) == everything
            assert all(tree.get(key) == value for key, value in lost.items())
            tree.compact()
        assert tree.verify()
    with LSMTree.open(tmp_path / "tree", OPTIONS) as tree:
        assert dict(tree.scan()) == everything
