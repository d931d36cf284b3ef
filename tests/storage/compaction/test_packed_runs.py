"""Flushing packed runs writes the same table as flushing a memtable."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from streambus_storage import LSMTree, Options
from streambus_storage._memtable.key_order import RUN_KEYS
from streambus_storage._sstable.builder import TableBuilder
from streambus_storage.testing import random_source

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path
    from random import Random

    from streambus_storage._compaction.jobs import FlushJob

WRITES = 5 * RUN_KEYS

KEYS: dict[str, Callable[[Random, int], bytes]] = {
    "random": lambda draw, _: draw.randbytes(draw.randint(0, 6)),
    "ascending": lambda _, serial: b"%06d" % serial,
    "descending": lambda _, serial: b"%06d" % (WRITES - serial),
    "in every run": lambda draw, _: b"%d" % draw.randrange(3 * RUN_KEYS),
}


def job_of(tree: LSMTree) -> FlushJob:
    """Return the job of the active memtable, whose flush does not begin."""
    memtable = tree._store.current_state().active
    tree._flusher.worker.stop()
    tree._writer.rotate(force=True)
    job = tree._flusher._make_job(memtable)
    assert job is not None
    return job


def table_of(job: FlushJob, path: Path) -> bytes:
    """Carry out the job, and return its only table."""
    options = job.options
    builder = TableBuilder(options.file_system, options, lambda: (1, str(path)), 0, lambda _: None)
    job.write(builder, lambda _: None)
    assert len(builder.finish()) == 1
    return path.read_bytes()


@pytest.mark.parametrize("keys", KEYS)
def test_packed_runs_write_the_same_table_as_a_memtable(tmp_path: Path, keys: str) -> None:
    draw = random_source(1, keys)
    with LSMTree.open(tmp_path / "tree", Options(reserve_bytes=0)) as tree:
        for first in range(0, WRITES, 512):
            with tree.batch() as batch:
                target = draw.choice((tree, batch, batch))
                for serial in range(first, first + 512):
                    if draw.random() < 0.1:
                        target.delete(KEYS[keys](draw, serial))
                    else:
                        target.put(KEYS[keys](draw, serial), draw.randbytes(draw.randint(0, 20)))
        job = job_of(tree)
        assert job.is_plain
        general = replace(job, is_plain=False)
        assert table_of(job, tmp_path / "packed") == table_of(general, tmp_path / "general")


def test_range_delete_disables_packed_run_flush(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree", Options(reserve_bytes=0)) as tree:
        with tree.batch() as batch:
            for serial in range(WRITES):
                batch.put(b"%06d" % serial, b"v")
        tree.delete_range(b"000010", b"000020")
        tree.flush()
        assert tree.count() == WRITES - 10
