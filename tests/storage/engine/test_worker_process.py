"""Flush and compaction in worker processes: identical tables, and fallback to a thread."""

from __future__ import annotations

import errno
import importlib
import io
import os
import pickle
import random
import signal
import subprocess
import sys
import threading
import time
from typing import TYPE_CHECKING

import pytest

from streambus_storage import DiskFullError, LSMTree, Options
from streambus_storage._compaction import jobs, worker_process_main
from streambus_storage._engine import worker_process
from streambus_storage._env.pacer import Cancelled
from tests.storage.scenarios.disk import new_world, open_tree
from tests.support.slices import full_only

if TYPE_CHECKING:
    from pathlib import Path

    from streambus_storage import KeyPartitioner
    from streambus_storage._engine.worker_process import HelperProcess

COUNT = 1_500


def partition_of(key: bytes) -> bytes:
    """A partitioner that another process can import."""
    return key[:1]


@pytest.fixture(autouse=True)
def _every_job_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_process, "LEAST_ENTRIES", 100)


def helpers(tree: LSMTree) -> list[HelperProcess]:
    return [tree._flusher._helper, tree._compactor._helper]


def running(tree: LSMTree) -> list[subprocess.Popen[bytes]]:
    return [process for each in helpers(tree) if (process := each._process) is not None]


def write_everything(tree: LSMTree, seed: int = 1) -> dict[bytes, bytes]:
    """Puts, deletes, batches, range deletes and large values, flushed and compacted."""
    source = random.Random(seed)
    expected: dict[bytes, bytes] = {}
    for run in range(3):
        for number in range(COUNT // 3):
            key = b"%d%05d" % (source.randrange(3), source.randrange(COUNT))
            if number % 7 == 0:
                expected.pop(key, None)
                tree.delete(key)
            else:
                value = b"%d" % run * (1_000 if number % 11 == 0 else 10)
                expected[key] = value
                tree.put(key, value)
        with tree.batch() as batch:
            batch.delete_range(b"1%05d" % (run * 100), b"1%05d" % (run * 100 + 50))
            for number in range(200):
                batch.put(b"batch%03d" % number, b"%d" % run)
        low, high = b"1%05d" % (run * 100), b"1%05d" % (run * 100 + 50)
        expected = {key: value for key, value in expected.items() if not low <= key < high}
        expected.update({b"batch%03d" % number: b"%d" % run for number in range(200)})
        tree.flush()
    tree.compact()
    return expected


@pytest.mark.parametrize("partitioner", [pytest.param(None, marks=full_only), partition_of])
def test_worker_writes_tables_that_thread_would_write(
    tmp_path: Path, partitioner: KeyPartitioner | None
) -> None:
    found = []
    for helper_processes in (True, False):
        path = str(tmp_path / str(helper_processes))
        options = Options(
            helper_processes=helper_processes,
            key_partitioner=partitioner,
            raw_value_bytes=500,
            partition_bytes=1_000,
        )
        with LSMTree.open(path, options) as tree:
            expected = write_everything(tree)
            # Two as a rule; one where merges came so soon that each was too small for a helper.
            assert len(running(tree)) in ((1, 2) if helper_processes else (0,))
            assert dict(tree.scan()) == expected
            assert tree.verify()
            version = tree._store.current_state().tables.version
            found.append([(lv, t.size, t.lower, t.upper) for lv, t in version.tables()])
        assert not running(tree)
    assert found[0] == found[1]


def test_replayed_memtable_is_flushed_by_worker(tmp_path: Path) -> None:
    path = str(tmp_path / "tree")
    code = (
        "import os, sys; from streambus_storage import LSMTree\n"
        "tree = LSMTree.open(sys.argv[1])\n"
        "for number in range(1500): tree.put(b'%05d' % number, b'v')\n"
        "os._exit(0)"
    )
    subprocess.run([sys.executable, "-c", code, path], check=True)
    with LSMTree.open(path) as tree:
        tree.flush()
        assert running(tree)
        assert len(list(tree.scan())) == 1500


@pytest.mark.parametrize("meanwhile", ["nothing", "range delete", "death", "close"])
def test_worker_starts_next_flush_early(tmp_path: Path, meanwhile: str) -> None:
    expected = {b"%05d" % number: b"new" for number in range(COUNT)}
    with LSMTree.open(tmp_path / "tree") as tree:
        flusher = tree._flusher
        flusher.worker.stop()  # this thread takes its steps
        for value in (b"old", b"new"):
            for key in expected:
                tree.put(key, value)
            tree._writer.rotate(force=True)
        assert flusher._step()
        [process] = running(tree)
        assert flusher._helper._submitted is not None
        assert len(list((tmp_path / "tree").glob("*.sst"))) == 1
        if meanwhile == "range delete":
            tree.delete_range(b"00100", None)
            expected = {key: value for key, value in expected.items() if key < b"00100"}
        elif meanwhile == "death":
            process.kill()
        if meanwhile != "close":
            assert flusher._step()
            assert tree._store.current_state().tables.level0[0].meta.entries == len(expected)
            assert (running(tree) == [process]) == (meanwhile == "nothing")
    assert process.returncode is not None
    with LSMTree.open(tmp_path / "tree") as tree:
        assert dict(tree.scan()) == expected
        assert tree.verify()


def test_worker_that_is_killed_is_replaced_by_thread(tmp_path: Path) -> None:
    with LSMTree.open(str(tmp_path / "tree")) as tree:
        for number in range(COUNT):
            tree.put(b"%05d" % number, b"v")
        tree.flush()
        [process] = running(tree)
        process.kill()
        process.wait()
        for number in range(COUNT):
            tree.put(b"%05d" % number, b"w")
        tree.flush()
        assert not running(tree)
        assert set(dict(tree.scan()).values()) == {b"w"}
        assert tree.verify()


def test_unpicklable_partitioner_falls_back_to_thread(tmp_path: Path) -> None:
    with LSMTree.open(str(tmp_path / "a"), Options(key_partitioner=lambda key: key[:1])) as tree:
        write_everything(tree)
        assert not running(tree)
    with LSMTree.open(
        str(tmp_path / "b"), Options(key_partitioner=_UnloadablePartitioner())
    ) as tree:
        expected = write_everything(tree)
        assert not running(tree)
        assert dict(tree.scan()) == expected


class _UnloadablePartitioner:
    """A partitioner that can be sent, and not be read."""

    def __call__(self, key: bytes) -> bytes:
        return key[:1]

    def __reduce__(self) -> tuple[object, tuple[str]]:
        return _refuse, ("only in this process",)


def _refuse(reason: str) -> None:
    raise ImportError(reason)


def test_partitioner_whose_module_prints_disturbs_no_worker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "chatty_partitions.py").write_text(
        "import sys\n"
        "print('loading', flush=True)\n"
        "assert sys.stdin.read() == ''\n"
        "def by_first(key):\n"
        "    print(key)\n"
        "    return key[:1]\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    partitioner = importlib.import_module("chatty_partitions").by_first
    options = Options(key_partitioner=partitioner)
    with LSMTree.open(tmp_path / "tree", options) as tree:
        expected = write_everything(tree)
        assert running(tree)
        assert dict(tree.scan()) == expected


def test_invalid_message_ends_worker_session() -> None:
    reader, writer = os.pipe()
    os.write(writer, b"site customized\n")
    with pytest.raises(EOFError, match="b'site'"):
        worker_process_main.receive(reader)
    os.close(reader)
    os.close(writer)


def test_no_worker_process_without_executable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "executable", str(tmp_path / "nothing"))
    with LSMTree.open(str(tmp_path / "tree")) as tree:
        expected = write_everything(tree)
        assert dict(tree.scan()) == expected
    monkeypatch.setattr(sys, "executable", "")
    with LSMTree.open(str(tmp_path / "tree")) as tree:
        assert not helpers(tree)[0].should_offload(10**6)


def test_simulation_has_no_worker_process() -> None:
    with open_tree(new_world()) as tree:
        assert not any(helper.should_offload(10**6) for helper in helpers(tree))


def test_corrupt_segment_is_flushed_from_memory(tmp_path: Path) -> None:
    with LSMTree.open(str(tmp_path / "tree")) as tree:
        for number in range(COUNT):
            tree.put(b"%05d" % number, b"v" * 50)
        path = tree._store.write_target[0].file.path
        with open(path, "r+b") as file:
            file.seek(5_000)
            file.write(b"damage")
        tree.flush()
        assert len(list(tree.scan())) == COUNT
        assert tree.verify()


def test_idle_worker_is_ended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_process, "IDLE_SECONDS", 0.05)
    with LSMTree.open(str(tmp_path / "tree")) as tree:
        write_everything(tree)
        ended = threading.Event()
        for _ in range(600):
            if not running(tree):
                break
            ended.wait(0.1)
        assert not running(tree)
        write_everything(tree, 2)


def test_closing_does_not_wait_for_worker_that_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "tree"
    with LSMTree.open(str(path)) as tree:
        for number in range(COUNT):
            tree.put(b"%05d" % number, b"v")
        tree.flush()
        [process] = running(tree)
        process.send_signal(signal.SIGSTOP)
        for number in range(COUNT):
            tree.put(b"%05d" % number, b"w")
        store = tree._store
        job = jobs.FlushJob(str(path), worker_process.picklable_options(store.options), 1, 0, 1, 1)
        with pytest.raises(Cancelled):
            helpers(tree)[0].run(job, lambda: True)
        assert not running(tree)
        tree.flush()
        [process] = running(tree)
        process.send_signal(signal.SIGSTOP)
        monkeypatch.setattr(worker_process, "_EXIT_SECONDS", 0.1)
    with LSMTree.open(str(path)) as tree:
        assert set(dict(tree.scan()).values()) == {b"w"}


class ThreadInsteadOfProcess:
    """Runs the helper's own code in a thread, where the lines that it reaches are counted."""

    def __init__(self, command: list[str], **settings: object) -> None:
        child_reads, requests = os.pipe()
        responses, child_writes = os.pipe()
        self.stdin, self.stdout = open(requests, "wb", 0), open(responses, "rb", 0)  # noqa: SIM115 - closed by its user

        def run() -> None:
            worker_process_main.main(child_reads, child_writes)
            os.close(child_reads)
            os.close(child_writes)

        self._thread = threading.Thread(target=run)
        self._thread.start()

    def wait(self, timeout: float | None = None) -> None:
        self._thread.join(timeout)

    def kill(self) -> None:
        self.stdin.close()
        self.stdout.close()


@pytest.fixture
def in_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gc.disable", lambda: None)
    monkeypatch.setattr("os.nice", lambda _: 0)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    monkeypatch.setattr("subprocess.Popen", ThreadInsteadOfProcess)


def test_all_jobs_with_worker_in_thread(tmp_path: Path, in_threads: None) -> None:
    options = Options(key_partitioner=partition_of, raw_value_bytes=500, partition_bytes=1000)
    with LSMTree.open(str(tmp_path / "tree"), options) as tree:
        expected = write_everything(tree)
        assert running(tree)
        assert dict(tree.scan()) == expected
        assert tree.verify()


def test_worker_yields_cpu_after_each_slice_and_obeys_rate(
    tmp_path: Path, in_threads: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    offers = 0

    def count() -> None:
        nonlocal offers
        offers += 1

    monkeypatch.setattr("os.sched_yield", count)
    monkeypatch.setattr(worker_process_main, "SLICE_SECONDS", 0.0)
    with LSMTree.open(str(tmp_path / "offers")) as tree:
        source = random.Random(1)
        for number in source.sample(range(20 * COUNT), 20 * COUNT):
            tree.put(b"%05d" % number, b"v" * 100)
        tree.flush()
        assert running(tree)
        # Reading the log back and writing the tables: no piece of it has more than 256 entries.
        assert offers > 20 * COUNT / 256
    options = Options(compaction_bytes_per_second=1 << 20, automatic_compaction=False)
    with LSMTree.open(str(tmp_path / "rate"), options) as tree:
        for turn in range(2):
            for number in range(COUNT):
                tree.put(b"%05d" % number, b"%d" % turn * 100)
            tree.flush()
        begin = time.monotonic()
        tree.compact()
        assert len(running(tree)) == 2
        # It writes 1,500 x 105 bytes or more; the last 100 ms need not be waited for.
        assert time.monotonic() - begin > 0.1


def test_worker_yields_cpu_during_startup_then_stops_timer() -> None:
    program = (
        "import os, signal, sys\n"
        "offers = []\n"
        "os.sched_yield = lambda: offers.append(None)\n"
        f"{worker_process._BOOTSTRAP}\n"  # exits at once: there is no request
        "print(len(offers), signal.getitimer(signal.ITIMER_REAL), file=sys.stderr)"
    )
    ran = subprocess.run(
        [sys.executable, "-c", program, *sys.path],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    offers, timer = ran.stderr.split(maxsplit=1)
    assert int(offers) > 5
    assert timer == "(0.0, 0.0)\n"


def test_worker_reports_errors(tmp_path: Path, in_threads: None) -> None:
    options = Options(key_partitioner=_UnloadablePartitioner())
    with LSMTree.open(str(tmp_path / "unable"), options) as tree:
        expected = write_everything(tree)
        assert dict(tree.scan()) == expected
    with LSMTree.open(str(tmp_path / "damaged")) as tree:
        for turn in range(2):
            for number in range(COUNT):
                tree.put(b"%05d" % number, b"%d" % turn * 50)
            path = tree._store.write_target[0].file.path
            with open(path, "r+b") as file:
                file.seek(5_000)
                file.write(b"damage")
            tree.flush()  # the helper fails, and is asked again the next time
            assert running(tree)
        assert len(list(tree.scan())) == COUNT


def test_worker_exits_if_tree_disappears_mid_job(tmp_path: Path, in_threads: None) -> None:
    for after in ("nothing", "request", "number"):
        path = str(tmp_path / after)
        with LSMTree.open(path, Options(helper_processes=False)) as tree:
            for number in range(COUNT):
                tree.put(b"%05d" % number, b"v")
            store = tree._store
            assert store.segment_length(1) is None, "it is still written to"
            length = store.write_target[0].file.size
            job = jobs.FlushJob(
                path, worker_process.picklable_options(store.options), 1, length, 1, COUNT
            )
            helper = worker_process.HelperProcess(store)  # one of the test's own: no worker has it
            requests, responses = helper._start()
            if after != "nothing":
                worker_process_main.send(requests, pickle.dumps(job))
            if after == "number":
                assert pickle.loads(worker_process_main.receive(responses)) == ("number", None)
            process = helper._process
            assert process is not None
            process.kill()
            process.wait(30)


def test_worker_is_not_requested_segment_that_may_still_grow(tmp_path: Path) -> None:
    with LSMTree.open(str(tmp_path / "tree")) as tree:
        for number in range(COUNT):
            tree.put(b"%05d" % number, b"v")
        assert tree._flusher._make_job(tree._store.current_state().active) is None
        tree.flush()
        assert len(list(tree.scan())) == COUNT


def test_full_disk_is_reported_by_worker(
    tmp_path: Path, in_threads: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*args: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device", "there")

    with LSMTree.open(str(tmp_path / "tree")) as tree:
        for number in range(COUNT):
            tree.put(b"%05d" % number, b"v")
        with monkeypatch.context() as patch:
            patch.setattr("streambus_storage._sstable.builder.TableBuilder.finish", full)
            with pytest.raises(DiskFullError):
                tree.flush()
        tree.flush()
        assert len(list(tree.scan())) == COUNT


def test_large_batches_start_worker_ahead_of_flush(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_process, "IDLE_SECONDS", 600.0)
    with LSMTree.open(tmp_path / "tree", Options(memtable_bytes=1 << 20)) as tree:
        for number in range(COUNT):
            tree.put(b"%05d" % number, b"v")
        assert not running(tree)
        with tree.batch() as batch:
            for number in range(COUNT):
                batch.put(b"batch%05d" % number, b"v")
        deadline = time.monotonic() + 60
        while not (started := running(tree)):
            assert time.monotonic() < deadline
            time.sleep(0.01)
        assert tree.stats().flushes == 0
        tree.flush()
        assert running(tree) == started
        assert tree.count() == 2 * COUNT
