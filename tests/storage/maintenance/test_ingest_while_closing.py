"""A bulk load into a tree that was closed meanwhile raised an internal exception."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_storage import ClosedError, LSMTree

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


def test_ingest_during_close_raises_closed_error(tmp_path: Path) -> None:
    tree = LSMTree.open(tmp_path)

    def items() -> Iterator[tuple[bytes, bytes]]:
        yield b"a", b"1"
        tree.close()

    with pytest.raises(ClosedError):
        tree.ingest(items())
    with LSMTree.open(tmp_path) as again:
        assert not again.count()
