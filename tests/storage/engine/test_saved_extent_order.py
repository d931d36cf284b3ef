"""The order of extents that a clean close saves: used when current, and never required."""

from array import array

import pytest

from streambus_storage._manifest.format import ManifestEdit, decode_manifest, encode_edit
from streambus_storage._manifest.sublevels import SortedExtents, Sublevels
from streambus_storage._manifest.version import VersionEdit
from tests.storage.compaction.test_tiered import append, key, open_tree
from tests.storage.scenarios.disk import after_power_cut, manifests, new_world

ORDER_FIELD = b"\xa5order"


@pytest.fixture(scope="module")
def closed():
    world = new_world()
    with open_tree(world, automatic_compaction=False) as tree:
        for offset in range(9):
            append(tree, range(1, 251), [offset], size=0)
            tree.flush()
        expected = list(tree.scan())
    return world, expected


def manifest_of(world):
    [path] = manifests(world.disk)
    return path, world.disk.content(path)


def version_after(world, *edits):
    path, data = manifest_of(world)
    data += b"".join(encode_edit(ManifestEdit(edit), 1) for edit in edits)
    return decode_manifest(data, 1, path)[0].version


def test_the_saved_order_equals_a_sorted_one(closed):
    assert ORDER_FIELD in manifest_of(closed[0])[1]
    version = version_after(closed[0])
    rebuilt = Sublevels.of(version.tables())
    assert version.sublevels.order() == rebuilt.order()
    assert version.sublevels.heights == rebuilt.heights != {}


def test_an_order_is_used_only_if_it_is_last_and_fits(closed):
    world = closed[0]
    right = version_after(world).sublevels.order()
    swapped = array("Q", right.lowest)
    swapped[-1], swapped[-2] = swapped[-2:]
    marked = VersionEdit(order=right._replace(lowest=swapped))
    assert version_after(world, marked).sublevels.order() == marked.order
    assert version_after(world, marked, VersionEdit()).sublevels.order() == right
    for unfit in (
        SortedExtents(swapped[1:], right.upper_tables),
        SortedExtents(swapped, [*right.upper_tables, 9999]),
    ):
        assert version_after(world, VersionEdit(order=unfit)).sublevels.order() == right


@pytest.mark.parametrize("damage", ["flip_bit", "shorten"])
def test_a_damaged_order_loses_nothing(closed, damage):
    world = after_power_cut(closed[0])
    path, data = manifest_of(world)
    getattr(world.disk, damage)(path, data.index(ORDER_FIELD) + 100)
    with open_tree(world) as tree:
        assert list(tree.scan()) == closed[1]


def test_close_succeeds_if_the_order_cannot_be_written(closed):
    world = after_power_cut(closed[0])
    with open_tree(world, automatic_compaction=False) as tree:
        tree.put(key(7, 3), b"new")
        tree.flush()
        fault = world.disk.fail("append", nth=2, path="MANIFEST", effect="partial")
    assert fault.hits == 1
    with open_tree(after_power_cut(world)) as tree:
        assert dict(tree.scan()) == dict(closed[1]) | {key(7, 3): b"new"}
