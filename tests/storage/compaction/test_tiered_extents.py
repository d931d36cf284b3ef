"""Extents whose bounds have equal lengths are unpacked in bulk."""

from itertools import product

from streambus_storage._manifest.extents import Extents


def test_bulk_unpacking_is_used_only_for_equal_lengths():
    for lengths in product((0, 1, 2), (1, 2, 3), repeat=3):
        bounds = [bytes([at]) * length for at, length in enumerate(lengths)]
        extents = Extents.of([(bounds[at], bounds[at + 1], 1) for at in (0, 2, 4)])
        row_format = extents.row_format()
        assert (row_format is not None) == (lengths == lengths[:2] * 3)
        if row_format:
            assert list(extents.regular_bounds(1, 3, row_format)) == bounds[2:]
