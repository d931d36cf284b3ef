"""With ``pad_log``, small syncs rarely grow the log, and the zeros hide neither data nor damage."""

from __future__ import annotations

import os
import shutil
import threading

import pytest

from streambus_storage import CorruptionError, LSMTree, Options
from streambus_storage._env import system
from streambus_storage.testing import SimulatedWorld

PATH, LOG, VALUE = "/tree", "/tree/000001.wal", b"v" * 300


def write(tree, numbers, value=VALUE):
    for number in numbers:
        tree.wait_durable(tree.put(b"%03d" % number, value))


@pytest.mark.parametrize(("pad_log", "length_count"), [(True, 2), (False, 20)])
def test_small_syncs_grow_the_file_once_per_block(tmp_path, pad_log, length_count):
    log, lengths = tmp_path / "000001.wal", set()
    with LSMTree.open(tmp_path, Options(pad_log=pad_log)) as tree:
        for number in range(20):
            write(tree, [number])
            lengths.add(log.stat().st_size)
    assert len(lengths) == length_count
    assert max(lengths) <= 8192
    assert log.stat().st_size < 8192, "a close removes the zeros"


def test_large_syncs_are_not_padded():
    logs = []
    for pad_log in (False, True):
        world = SimulatedWorld()
        with LSMTree.open(PATH, world.options(pad_log=pad_log)) as tree:
            write(tree, range(20), b"v" * 5000)
            logs.append(world.disk.content(LOG))
    assert logs[0] == logs[1]


def test_padding_takes_no_space_on_a_simulated_disk():
    used = []
    for pad_log in (False, True):
        world = SimulatedWorld()
        with LSMTree.open(PATH, world.options(pad_log=pad_log)) as tree:
            write(tree, range(15))
            worlds = world, world.process_kill(), world.power_cut("keep")
            used.append([each.disk.used_bytes for each in worlds])
    assert used[0] == used[1]


def test_a_kill_leaves_no_torn_tail_and_a_reader_follows_into_the_padding():
    world = SimulatedWorld()
    with LSMTree.open(PATH, world.options(pad_log=True)) as tree:
        write(tree, [0])
        with LSMTree.open(PATH, world.options(), read_only=True) as reader:
            for number in range(1, 25):
                write(tree, [number])
                reader.catch_up()
                with LSMTree.open(PATH, world.process_kill().options()) as restarted:
                    assert restarted.recovery.torn == reader.recovery.torn == []
                    assert restarted.last_sequence == reader.last_sequence == number + 1


def test_damage_before_the_padding_is_corruption_and_within_it_a_torn_tail():
    world = SimulatedWorld()
    with LSMTree.open(PATH, world.options(pad_log=True)) as tree:
        write(tree, range(3))
        corrupt, torn = world.process_kill(), world.process_kill()
    corrupt.disk.flip_bit(LOG, corrupt.disk.content(LOG).rindex(VALUE))
    with pytest.raises(CorruptionError):
        LSMTree.open(PATH, corrupt.options())
    torn.disk.flip_bit(LOG, 4000)
    with LSMTree.open(PATH, torn.options()) as tree:
        assert (len(tree.recovery.torn), tree.last_sequence) == (1, 3)


def test_a_failure_to_pad_does_not_fail_the_sync():
    world = SimulatedWorld()
    with LSMTree.open(PATH, world.options(pad_log=True)) as tree:
        world.disk.fail("reserve", path=LOG)
        write(tree, range(3))
        assert len(world.disk.content(LOG)) < 4096
        with LSMTree.open(PATH, world.power_cut("drop").options()) as restarted:
            assert restarted.last_sequence == 3


def test_padding_does_not_overwrite_the_record_of_another_thread(tmp_path, monkeypatch):
    pwrite = system.calls.pwrite
    log = tmp_path / "tree" / "000001.wal"

    def pwrite_late(descriptor, data, offset):
        """Let another thread write between the choice of the offset and the padding."""
        # Where nothing can be preallocated, a background thread fills the reserve with zeros too.
        is_padding = not any(data) and os.path.samestat(os.fstat(descriptor), log.stat())
        if is_padding and writer.ident is None:
            writer.start()
            writer.join(0.2)  # it must wait for the lock
        return pwrite(descriptor, data, offset)

    with LSMTree.open(tmp_path / "tree", Options(pad_log=True)) as tree:
        writer = threading.Thread(target=tree.put, args=(b"late", VALUE))
        tree.put(b"early", VALUE)
        monkeypatch.setattr(system.calls, "pwrite", pwrite_late)
        tree.sync()
        writer.join()
        tree.sync()
        shutil.copytree(tmp_path / "tree", tmp_path / "copy")
    with LSMTree.open(tmp_path / "copy") as copy:
        assert list(copy.keys()) == [b"early", b"late"]
