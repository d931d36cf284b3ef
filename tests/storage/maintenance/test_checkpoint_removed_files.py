"""A checkpoint to ``x`` emptied any directory ``x.tmp``, even that of its own tree."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_storage import InvalidArgumentError, LSMTree

if TYPE_CHECKING:
    from pathlib import Path


def test_tree_with_the_temporary_name_stays(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "index.tmp") as tree:
        tree.put(b"a", b"1")
        with pytest.raises(InvalidArgumentError, match=r"index\.tmp"):
            tree.checkpoint(tmp_path / "index")
    with LSMTree.open(tmp_path / "index.tmp", create=False) as tree:
        assert tree.get(b"a") == b"1"


@pytest.mark.parametrize("name", ["notes.txt", "notes.tmp"])
def test_other_files_under_the_temporary_name_stay(name: str, tmp_path: Path) -> None:
    notes = tmp_path / "copy.tmp" / name
    notes.parent.mkdir()
    notes.touch()
    with LSMTree.open(tmp_path / "tree") as tree, pytest.raises(InvalidArgumentError):
        tree.checkpoint(tmp_path / "copy")
    assert notes.exists()
