"""Read-only trees stay within the descriptor limit, and still outlive their files."""

import shutil
import subprocess
import sys

import pytest

from streambus_storage import LSMTree, Options
from tests.support.descriptors import descriptors_in

ENTRIES = {b"%03d" % number: bytes([number]) * 5000 for number in range(80)}
OWN_TABLES = {"key_partitioner": bytes, "partition_bytes": 1, "table_bytes": 1024}


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize(
    "options", [{}, {"compaction_style": "tiered"}, {"raw_values_in_log": True}], ids=str
)
def test_reader_keeps_few_descriptors_and_reads_removed_files(tmp_path, options):
    options = Options(open_files_max=3, cache_bytes=0, **OWN_TABLES, **options)

    def fill(entries):
        with LSMTree.open(tmp_path, options) as tree:
            for key, value in entries:
                tree.put(key, value)
                tree.flush()

    entries = list(ENTRIES.items())[:12]
    fill(entries[:6])
    with LSMTree.open(tmp_path, options, read_only=True) as reader:
        fill(entries[6:])
        reader.catch_up()
        assert list(reader.scan()) == entries
        assert len(descriptors_in(tmp_path)) <= 3
        shutil.rmtree(tmp_path)
        fill((key, b"x" * 5000) for key, _ in entries[:6])  # other files under the same names
        assert list(reader.scan()) == entries
        assert reader.verify()


def test_commands_work_under_a_low_hard_limit(tmp_path):
    with LSMTree.open(tmp_path, Options(**OWN_TABLES)) as tree:
        tree.ingest(ENTRIES.items())
        assert tree.verify().tables == len(ENTRIES)
    for command in ("verify", "stats"):
        limited = ["sh", "-c", 'ulimit -n 48 && exec "$@"', "-", sys.executable]
        subprocess.run([*limited, "-m", "streambus_storage", command, tmp_path], check=True)
