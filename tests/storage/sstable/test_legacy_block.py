"""Tables of version 1 with column blocks, as the first release wrote them."""

import json
import random
from pathlib import Path

import msgpack
import pytest

from streambus_storage import CorruptionError, LSMTree, Options, RealFileSystem, repair
from streambus_storage._manifest.format import ManifestEdit, ManifestState
from streambus_storage._manifest.manifest import Manifest
from streambus_storage._manifest.version import TableMeta, VersionEdit
from streambus_storage._sstable.block import CODECS, encode_block
from streambus_storage._sstable.data_block import PackedBlock
from streambus_storage._sstable.format import Footer, encode_footer
from streambus_storage._sstable.legacy_block import columns_to_rows

VECTOR = json.loads((Path(__file__).parents[3] / "docs/formats/vectors/sstable.json").read_text())


def tree_of(directory, table, entries):
    """Make a tree of one table file."""
    (directory / "000001.sst").write_bytes(table)
    deleted = list(entries.values()).count(None)
    meta = TableMeta(1, len(table), len(entries), deleted, min(entries), max(entries) + b"\0", 0)
    manifest = Manifest(RealFileSystem(), str(directory), 1, ManifestState(next_table=2))
    manifest.append(ManifestEdit(version=VersionEdit(added=[(1, meta)], sequence=len(entries))))
    manifest.close()


def column_table(entries, compression, block_entries):
    data, index, keys = b"", [], sorted(entries)
    for begin in range(0, len(keys), block_entries):
        part = keys[begin : begin + block_entries]
        payload = msgpack.packb([part, [entries[key] for key in part]])
        block = encode_block(payload, len(data), CODECS[compression])
        index.append((part[-1], len(data), len(block), len(part)))
        data += block
    block = encode_block(
        msgpack.packb(list(zip(*index, strict=True))), len(data), CODECS[compression]
    )
    deleted = list(entries.values()).count(None)
    return data + block + encode_footer(Footer(len(data), len(block), 0, 0, len(keys), deleted), 1)


def check_whole(directory, entries):
    live = sorted((key, value) for key, value in entries.items() if value is not None)
    with LSMTree.open(directory, read_only=True) as tree:
        assert tree.verify()
        assert {key: tree.get(key) for key in entries} == entries
        assert list(tree.scan()) == live
        assert list(tree.scan(reverse=True)) == live[::-1]
    report = repair(directory)
    assert (report.tables, report.lost, report.damaged) == (1, [], [])
    with LSMTree.open(directory, Options(block_bytes=512)) as tree:
        tree.put(*live[1])
        tree.compact()
        assert list(tree.scan()) == live
    assert not (directory / "000001.sst").exists(), "a compaction replaces the old table"


@pytest.mark.parametrize("layout", ["columns", "rows"])
def test_both_layouts_of_version_1_are_read(tmp_path, layout):
    entries = {
        bytes.fromhex(key): None if value is None else bytes.fromhex(value)
        for key, value in VECTOR["entries"]
    }
    tree_of(tmp_path, bytes.fromhex(VECTOR["version_1"][layout]), entries)
    check_whole(tmp_path, entries)


@pytest.mark.parametrize("compression", [None, "lz4", "zstd"])
@pytest.mark.parametrize("block_entries", [1, 40, 400])
def test_column_blocks_of_any_size_are_read(tmp_path, compression, block_entries):
    source = random.Random(block_entries)
    entries = {
        b"\x92%03d" % number * source.choice((1, 100)): source.choice(
            (None, b"", b"\x92" * 255, b"v" * 256, source.randbytes(2000))
        )
        for number in range(400)
    }
    tree_of(tmp_path, column_table(entries, compression, block_entries), entries)
    check_whole(tmp_path, entries)


@pytest.mark.parametrize(
    "columns",
    [[[], []], [[b"a"], []], [["a"], [b""]], [1, 2], [[b"a"], [7]], [[b"a"], [[1, 2]]]],
)
def test_malformed_column_block_is_corruption(columns):
    def read():
        rows = columns_to_rows(msgpack.packb(columns), "1.sst", 0)
        PackedBlock(rows, len(rows), "1.sst", 0).rows(0, 1)

    with pytest.raises(CorruptionError):
        read()
