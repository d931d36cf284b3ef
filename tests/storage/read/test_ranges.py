"""Ranges: bounds of any length, open ends."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_storage import KEY_BYTES_MAX, LSMTree, Options

if TYPE_CHECKING:
    from pathlib import Path


def test_bounds_may_be_longer_than_keys_and_ranges_open(tmp_path: Path) -> None:
    longest = b"\xff" * KEY_BYTES_MAX
    almost = longest[:-1] + b"\xfe"
    with LSMTree.open(str(tmp_path / "tree")) as tree:

        def fill() -> None:
            for key in (b"", b"a", almost, longest):
                tree.put(key, b"v")

        def keys(*bounds: bytes | None, prefix: bytes | None = None) -> list[bytes]:
            return [key for key, _ in tree.scan(*bounds, prefix=prefix)]

        fill()
        assert keys(almost + b"\0") == [longest] == keys(almost + b"any\xff" * 9)
        assert keys(longest + b"\0") == [] == keys(None, None, prefix=longest + b"\0")
        assert keys(b"a\0", longest + b"anything") == [almost, longest]
        assert keys(None, None, prefix=longest) == [longest]
        tree.delete_range(almost + b"\0", None)
        assert keys() == [b"", b"a", almost]
        tree.delete_range(None, b"a")
        assert keys() == [b"a", almost]
        fill()
        tree.delete_range(b"a", longest + b"\0")
        assert keys() == [b""]
        fill()
        tree.delete_range(None, None)
        tree.compact(almost + b"\0\0", None)
        assert keys() == []


def test_estimates_are_close_and_read_no_entries(tmp_path: Path) -> None:
    options = Options(memtable_bytes=300_000, table_bytes=100_000, helper_processes=False)
    with LSMTree.open(str(tmp_path / "tree"), options) as tree:
        assert tree.estimate() == (0, 0)
        for number in range(10_000):
            tree.put(b"%06d" % number, bytes(100))
        tree.compact()
        for number in range(10_000, 11_000):
            tree.put(b"%06d" % number, bytes(100))
        tree.delete_range(b"000000", b"000000")
        for start, stop in (
            (None, None),
            (b"002", b"007"),
            (b"0099", b"0101"),
            (b"000500", b"0006"),
        ):
            size = tree.estimate(start, stop)
            exact = tree.count(start, stop)
            assert abs(size.entries - exact) <= 300
            assert abs(size.bytes - 106 * exact) <= 40_000 + 20 * exact
        assert tree.prefixed(b"00").estimate(b"9").entries > 900
        with tree.snapshot() as snapshot, tree.transaction() as own:
            assert snapshot.estimate() == own.estimate() == tree.estimate()
        assert tree.estimate(b"x").entries == tree.estimate(b"5", b"5").bytes == 0
