"""Both packed forms of extents return the bounds that they were given."""

import random
import struct

import msgpack
import pytest

from streambus_storage._manifest.extents import Extents, FixedWidthExtents
from streambus_storage._manifest.format import ManifestEdit, encode_edit
from streambus_storage._manifest.version import TableMeta, VersionEdit

LOGS = [
    (struct.pack(">QQ", log, 70 * log), struct.pack(">QQx", log, 70 * log + 9), 100)
    for log in range(1000)
]


def fields_of(extents):
    return [*map(bytes, extents.columns()), extents.tier]


@pytest.mark.parametrize("prefix", [b"", b"%c%\0\xff", bytes(124), bytes(125)], ids=len)
@pytest.mark.parametrize("count", [1, 31, 32, 300])
@pytest.mark.parametrize("is_regular", [True, False])
def test_bounds_survive_packing_and_storing(prefix, count, is_regular):
    numbers = sorted(random.Random(count).sample(range(1 << 18), 2 * count))
    bounds = [prefix + number.to_bytes(4) for number in numbers]
    if not is_regular:
        bounds[-1] += b"\0"
    packed = Extents.of([(*bounds[2 * at : 2 * at + 2], at) for at in range(count)], tier=1)
    is_fixed = is_regular and count >= 32 and len(prefix) < 125
    for extents in (packed, Extents.decode(fields_of(packed))):
        assert (isinstance(extents, FixedWidthExtents), extents.tier) == (is_fixed, 1)
        for at in range(count):
            assert [extents.lower(at), extents.upper(at)] == bounds[2 * at : 2 * at + 2]
            assert extents.size(at) == at
        for first, stop in (0, count), (count // 3, count // 2), (count, count):
            assert extents.bounds(first, stop) == bounds[2 * first : 2 * stop]


def test_extents_of_logs_take_under_20_bytes_each():
    assert sum(map(len, Extents.of(LOGS).columns())) < 20 * len(LOGS)


def test_whole_bounds_of_earlier_releases_are_packed_when_read():
    keys = b"".join(lower + upper for lower, upper, _ in LOGS)
    offsets = struct.pack("<2001I", *(33 * at // 2 for at in range(2001)))
    totals = struct.pack("<1001Q", *range(0, 100_001, 100))
    assert fields_of(Extents.decode([keys, offsets, totals, 0])) == fields_of(Extents.of(LOGS))


@pytest.mark.parametrize(("count", "version"), [(31, 1), (32, 2)])
def test_only_edits_with_templates_have_version_2(count, version):
    table = TableMeta(1, 1, 1, 0, b"", b"\xff", 0, extents=Extents.of(LOGS[:count]))
    record = encode_edit(ManifestEdit(VersionEdit([(0, table)])), 1)
    assert msgpack.unpackb(record[12:])["extents"][0] == version


@pytest.mark.parametrize("field", range(5))
@pytest.mark.parametrize("wrong", [b"", bytes(10), None])
def test_inconsistent_fields_are_refused(field, wrong):
    fields = fields_of(Extents.of(LOGS))
    fields[field] = wrong
    with pytest.raises(ValueError, match=r"extents|item size"):
        Extents.decode(fields)
