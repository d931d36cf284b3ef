"""The `tail` source on real files."""

import bz2
import ctypes
import gzip
import io
import json
import lzma
import os
import resource
import shlex
import shutil
import socket
import subprocess
import sys
import time
import tracemalloc
import zipfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from random import Random
from types import SimpleNamespace

import cramjam
import msgspec
import psutil
import pytest

from streambus_connect import Context, Limits, Reset
from streambus_connect._tail.source import TailSettings, TailSource
from streambus_connect.errors import ConfigError, FatalError, GapError, OutageError
from tests.connect.commands import connect
from tests.connect.postgres.test_rollback import former  # noqa: F401 - a fixture
from tests.support.slices import sliced
from tests.support.waiting import wait_until

LOG = Path("app.log")


class Tail:
    """Drives the source as the runtime does. After `stop`, the next read reopens it."""

    def __init__(self, folder):
        self.context, self.paths = Context("in", folder, None), ("*.log",)
        self.source = self.position = None
        self.settings = {}

    def create(self):
        self.stop()
        self.source = TailSource(
            TailSettings(paths=self.paths, topic="t", **self.settings), self.context
        )
        return self.source

    def stop(self):
        if self.source:
            self.source.close()
        self.source = None

    def read(self, count=5000):
        if not self.source:
            self.create().open(self.position)
        records, position = self.source.read(Limits(count))
        assert len(records) <= count
        self.position = json.loads(msgspec.json.encode(position))
        return records

    def lines(self, count=5000):
        return [each.value for each in self.read(count)]

    def states(self):
        return [each.reason for each in self.context.tables]

    def warned(self, text):
        return any(text in each for each in self.context.warnings)


@pytest.fixture
def tail(tmp_path, monkeypatch):
    (folder := tmp_path / "logs [1]").mkdir()
    monkeypatch.chdir(folder)
    yield (driver := Tail(folder))
    driver.stop()


@pytest.fixture(params=["running", "stopped", "stopped without inode generations"])
def pause(request, tail):
    def apply():
        if "stopped" in request.param:
            tail.stop()
        if "without" in request.param:
            for cursor in tail.position["files"]:
                cursor[3] = 0

    return apply


@pytest.fixture
def clock(time_machine):
    time_machine.move_to(time.time())
    return time_machine


def append(data, path=LOG):
    with Path(path).open("ab") as file:
        file.write(data)


def rotate(path=LOG):
    for number in range(len(list(path.parent.glob(f"{path.name}.*"))), 0, -1):
        Path(f"{path}.{number}").rename(f"{path}.{number + 1}")
    path.rename(f"{path}.1")
    path.touch()


def test_half_written_lines_stay_whole(tail, pause):
    """vectordotdev/vector#2992."""
    lines = []
    for byte in "\ufeffé\r\n\n a\rb \n\ufeff\n".encode() + b"\0\xff\nrest":
        append(bytes([byte]))
        lines += tail.lines()
        pause()
    assert lines == ["é".encode(), b"", b" a\rb ", "\ufeff".encode(), b"\0\xff"]


@pytest.mark.parametrize("pattern", ["app.log", "app.log*"])
def test_rotated_files_are_drained_in_order(tail, pause, pattern):
    tail.paths = (pattern,)
    append(b"0\n")
    records = tail.read()
    pause()
    for number in (1, 2, 3):
        append(b"%d\n" % number)
        rotate()
    append(b"4\n")
    records += tail.read()
    assert [int(each.value) for each in records] == [0, 1, 2, 3, 4]
    assert {each.key for each in records} == {bytes(LOG.absolute())}
    assert tail.context.warnings == []


def test_older_rotations_and_unrelated_files_are_not_read(tail, pause):
    append(b"old\n", "app.log.1")
    os.utime("app.log.1", (0, 0))
    LOG.touch()
    assert tail.lines() == []
    pause()
    LOG.unlink()
    append(b"private\n", "notes.txt")
    append(b"new\n")
    assert tail.lines() == [b"new"]


def test_reused_inodes_and_equal_headers_skip_nothing(tail, pause):
    """vectordotdev/vector#25079."""
    header = b"h" * 3000
    for number in range(4):
        for name in ("a.log", "b.log"):
            Path(name).unlink(missing_ok=True)
            append(b"%b\n%d\n" % (header, number), name)
        assert tail.lines() == [header, b"%d" % number] * 2
        pause()


@pytest.mark.parametrize("line", [b"x", b"longer than before"])
def test_truncated_file_restarts(tail, pause, line):
    append(b"first\n")
    tail.read()
    pause()
    LOG.write_bytes(line + b"\n")
    assert tail.lines() == [line]
    assert tail.warned("copytruncate")
    append(b"last\n")
    rotate()
    assert tail.lines() == [b"last"]


@pytest.mark.parametrize("count", [1, 3])
def test_write_between_copy_and_truncation_repeats_nothing(tail, count):
    append(b"1\n2\n")
    shutil.copy(LOG, "app.log.1")
    append(b"3\n")
    lines = tail.lines(count)
    LOG.write_bytes(b"4\n")
    assert b"".join(lines + tail.lines()) == {1: b"124", 3: b"1234"}[count]


@pytest.mark.parametrize("is_truncated", [True, False])
def test_copy_of_a_file_that_was_last_seen_empty_is_read_once(tail, pause, is_truncated):
    append(b"old\n", "app.log.2")
    LOG.touch()
    for path in (LOG, "app.log.2"):
        os.utime(path, (1, 1))
    assert tail.lines() == []
    pause()
    append(b"1\n")
    shutil.copy(LOG, "app.log.1")
    lines = [] if is_truncated else tail.lines()
    LOG.write_bytes(b"2\n")
    assert lines + tail.lines() == [b"1", b"2"]


@pytest.mark.parametrize("next_scan_s", [0, 60])
def test_rewrite_that_keeps_size_and_timestamp_is_read(tail, clock, monkeypatch, next_scan_s):
    def with_one_ctime(stat):
        def coarse(*arguments, **options):
            fields, more = stat(*arguments, **options).__reduce__()[1]
            return os.stat_result(fields, more | {"st_ctime_ns": 0})

        return coarse

    for name in ("stat", "fstat"):
        monkeypatch.setattr(os, name, with_one_ctime(getattr(os, name)))
    append(b"1\n")
    assert tail.lines() + tail.lines() == [b"1"]
    LOG.write_bytes(b"2\n")
    clock.shift(next_scan_s)
    assert tail.lines() == [b"2"]


def test_hole_after_a_truncation_is_skipped(tail):
    with LOG.open("wb", buffering=0) as writer:
        writer.write(b"x" * 300_000 + b"\n")
        assert tail.lines() == [b"x" * 300_000]
        os.truncate(LOG, 0)
        writer.write(b"next\n")
    assert tail.lines() == [b"next"]


@pytest.mark.skipif(not shutil.which("logrotate"), reason="logrotate is not installed")
@pytest.mark.parametrize(
    "mode",
    ["create", "nocreate", "copytruncate", "compress", "compress\ndelaycompress", "renamecopy"],
)
def test_logrotate_loses_and_repeats_nothing(tail, pause, mode):
    """elastic/beats#45300: copytruncate and a restart lost the unread lines."""
    Path.cwd().chmod(0o755)
    Path("rules").write_text(f'"{Path.cwd().parent}/*/app.log" {{\nrotate 2\n{mode}\n}}\n')
    Path("rules").chmod(0o644)
    lines = []
    for number in range(0, 10, 2):
        append(b"%d\n" % number)
        lines += tail.lines()
        pause()
        append(b"%d\n" % (number + 1))
        subprocess.run(["logrotate", "-f", "-s", "state", "rules"], check=True, timeout=60)
    assert list(map(int, lines + tail.lines())) == list(range(10))


def zipped(*contents):
    with zipfile.ZipFile(packed := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        for number, content in enumerate(contents):
            archive.writestr(f"var/log/{number}", content)
    return packed.getvalue()


def two_frames(codec):
    return lambda data: bytes(codec.compress(data[:3])) + bytes(codec.compress(data[3:]))


COMPRESSORS = {
    ".gz": gzip.compress,
    ".bz2": bz2.compress,
    ".xz": lzma.compress,
    ".zst": two_frames(cramjam.zstd),
    ".lz4": two_frames(cramjam.lz4),
    ".zip": zipped,
}


class Rotator:
    """Rotates as logrotate does. It yields between its steps."""

    def __init__(self, name="app.log.%d", by="rename", suffix="", delay=0, keeps_time=True):
        self.name, self.by, self.suffix, self.delay = name, by, suffix, delay
        self.keeps_time, self.count = keeps_time, 0
        Path(name).parent.mkdir(exist_ok=True)

    def steps(self):
        for number in range(self.count, 0, -1):
            suffix = self.suffix * (number > self.delay)
            Path(self.name % number + suffix).rename(self.name % (number + 1) + suffix)
        self.count += 1
        if self.delay and self.count > 1:
            yield from self._compress(Path(self.name % 2))
        if self.by == "rename":
            LOG.rename(self.name % 1)
        else:
            shutil.copy(LOG if self.by == "copy" else LOG.rename("app.log.tmp"), self.name % 1)
            yield
            Path("app.log.tmp").unlink(missing_ok=True)
        LOG.write_bytes(b"")
        yield
        if self.suffix and not self.delay:
            yield from self._compress(Path(self.name % 1))

    def _compress(self, path):
        data = COMPRESSORS[self.suffix](path.read_bytes())
        for part in (data[:20], data[20:]):
            append(part, f"{path}{self.suffix}")
            yield
        if self.keeps_time:
            shutil.copystat(path, f"{path}{self.suffix}")
        path.unlink()


ROTATIONS = {
    "compress": {"suffix": ".gz"},
    "bzip2": {"suffix": ".bz2"},
    "xz": {"suffix": ".xz"},
    "zstd": {"suffix": ".zst"},
    "lz4": {"suffix": ".lz4"},
    "zip": {"suffix": ".zip"},
    "compress with a new time": {"suffix": ".gz", "keeps_time": False},
    "delaycompress": {"suffix": ".gz", "delay": 1},
    "copytruncate compress": {"by": "copy", "suffix": ".gz"},
    "copytruncate extension": {"by": "copy", "name": "app.%d.log"},
    "extension delaycompress": {"name": "app.%d.log", "suffix": ".gz", "delay": 1},
    "olddir": {"name": "old/app.log.%d"},
    "olddir compress": {"name": "old/app.log.%d", "suffix": ".gz"},
    "olddir elsewhere": {"name": "../archive/app.log.%d", "suffix": ".gz"},
    "renamecopy": {"by": "renamecopy"},
}


@pytest.mark.parametrize("mode", ROTATIONS)
@pytest.mark.parametrize("seed", sliced(ci=[2], full=[2, 4, 9]))
def test_rotations_on_disk_are_read_once_in_order(tail, pause, clock, mode, seed):
    tail.paths, tail.settings = ("app.log",), {"rotated_folders": ("../archive",)}
    random, rotator, written = Random(seed), Rotator(**ROTATIONS[mode]), [b"first"]
    append(b"first\n")
    lines = tail.lines()

    def go_on(chance):
        if random.random() < chance:
            lines.extend(tail.lines(random.choice([1, 50])))
            clock.shift(random.choice([0, 60]))
            if random.random() < 0.5:
                pause()

    def write():
        written.append(b"%d " % len(written) * random.choice([1, 300]))
        append(written[-1] + b"\n")

    for _ in range(6):
        chance = random.choice([0, 0, 0.6])
        write()
        go_on(chance)
        write()
        rotated_ns = LOG.stat().st_mtime_ns
        wait_until(lambda at=rotated_ns: LOG.touch() or LOG.stat().st_mtime_ns > at, pause_s=0.001)
        for _ in rotator.steps():
            go_on(chance)
    assert lines + tail.lines() == written
    clock.shift(60)
    assert tail.lines() + tail.lines() == tail.states() == []


@pytest.mark.parametrize("suffix", [".gz", ".zst", ".lz4", ".zip"])
def test_large_compressed_rotation_is_resumed_at_its_offset(tail, suffix):
    written = [b"%0100d" % each for each in range(12_000)]
    append(b"\n".join(written))
    lines = tail.lines(10)
    list(Rotator(suffix=suffix).steps())
    for _ in range(3):
        tail.stop()
        lines += tail.lines(1000) + tail.lines(3500)
    assert lines == written


def test_replacement_with_the_same_start_continues(tail, pause):
    lines = []
    for content in (b"1\n", b"1\n2\n", b"1\n2\n", b"1\n2\n3\n", b"4\n5\n6\n7\n"):
        append(content, ".part")
        Path(".part").rename(LOG)
        lines += tail.lines()
        pause()
    assert b"".join(lines) == b"1234567"


@pytest.mark.parametrize("rest", [None, "app.log.1.zst", "app.log.1.gz"])
@pytest.mark.parametrize("remove", [Path.unlink, lambda path: path.write_bytes(b"")])
def test_unseen_loss_is_a_state_until_it_is_accepted(tail, remove, rest):
    append(b"1\n")
    tail.read()
    tail.stop()
    remove(LOG)
    if rest:
        append(b"unreadable", rest)
    for line in (b"2", b"3"):
        append(line + b"\n")
        assert (tail.lines(), set(tail.states())) == ([line], {"possible_gap"})
        tail.stop()
    tail.position = tail.create().reset(tail.position, Reset("accept-gap"))
    tail.stop()
    assert (tail.lines(), tail.states(), tail.position["version"]) == ([], [], 1)


def test_removal_of_an_old_log_is_no_possible_gap(tail):
    append(b"1\n", "old.log")
    os.utime("old.log", (1, 1))
    append(b"2\n")
    tail.read()
    tail.stop()
    Path("old.log").unlink()
    assert tail.lines() == tail.states() == []


class InterruptedTail(TailSource):
    """Deletes the log before the commit of its second line, which then fails."""

    def read(self, limits):
        records, position = super().read(limits)
        if records and records[0].value == b"2" and (log := self.context.folder / LOG).exists():
            log.unlink()
            records[0] = records[0]._replace(timestamp_ms="invalid")
        return records, position


def test_deleted_file_stays_open_while_the_source_retries(pipeline):
    append(b"1\n", log := pipeline.folder / LOG)
    file = pipeline.source(type=f"{__name__}:InterruptedTail", paths=["*.log"], topic="t")
    (running := pipeline.start(file)).wait_for_records(1)
    append(b"2\n", log)
    assert pipeline.values("t", 2) == [b"1", b"2"]
    assert running.status.error


def test_deleted_file_is_drained_and_released(tail, clock):
    with LOG.open("wb", buffering=0) as writer:
        writer.write(b"ha")
        assert tail.lines() == []
        clock.shift(60)
        assert tail.lines() == []
        assert "waits for its ending" in tail.context.warnings.pop()
        LOG.unlink()
        assert tail.lines() == []
        writer.write(b"lf\nno newline")
    assert tail.lines() == [b"half"]
    clock.shift(60)
    assert tail.lines() + tail.lines() == [b"no newline"]
    assert (tail.position["files"], tail.context.warnings) == ([], [])


def test_file_deleted_while_stopped_is_reported_and_expires(tail, clock):
    append(b"1\n")
    tail.read()
    tail.stop()
    LOG.unlink()
    tail.read()
    assert tail.warned("after byte 2")
    clock.shift(25 * 3600)
    tail.read()
    assert tail.position["files"] == []


@pytest.mark.parametrize("remove", [Path.unlink, lambda path: path.write_bytes(b"")])
def test_lost_backlog_stops_the_source_until_the_gap_is_accepted(pipeline, remove):
    """logstash-plugins/logstash-input-file#222: a lagging reader lost lines silently."""
    log, other = pipeline.folder / LOG, pipeline.folder / "b.log"
    append(b"1\n", other)
    os.utime(other, (0, 0))
    append(b"2\n" + b"x" * 2**21 + b"\n", log)
    file = pipeline.source(type="tail", paths=["*.log"], topic="t", partitions=1)
    assert "invalid record" in pipeline.start(file).wait_for("failed").error
    remove(log)
    append(b"3\n", other)
    assert "2097153 unread bytes after byte 2" in pipeline.start(file).wait_for("failed").error
    assert "--accept-gap" in connect(pipeline, "check", file, code=8)
    connect(pipeline, "reset", file, "in", "--accept-gap", "--yes")
    append(b"4\n", log)
    pipeline.start(file)
    assert sorted(pipeline.values("t", 4)) == [b"1", b"2", b"3", b"4"]


@pytest.mark.parametrize("is_copied", [True, False])
def test_truncation_before_a_files_first_turn_is_a_gap_without_a_copy(tail, pause, is_copied):
    append(b"1\n", "b.log")
    os.utime("b.log", (0, 0))
    append(b"2\n")
    assert tail.lines(1) == [b"1"]
    pause()
    if is_copied:
        shutil.copy(LOG, "app.log.1")
    LOG.write_bytes(b"")
    with nullcontext() if is_copied else pytest.raises(GapError, match="2 unread bytes"):
        assert tail.lines() == [b"2"]


def test_ordinary_rotation_causes_no_warning(tail, pause):
    append(b"1\n")
    tail.read()
    LOG.rename("app.log.1")
    pause()
    tail.read()
    append(b"2\n")
    tail.read()
    pause()
    Path("app.log.1").unlink()
    assert (tail.lines(), tail.context.warnings) == ([], [])


@pytest.mark.parametrize(
    "rotated", ["app-2027-01-0%dT10-00-00.000.log", "app.%d.log", "app.log_0%d.bak", "%d-app.log"]
)
def test_rotations_between_two_scans_are_found_under_any_numbered_name(tail, pause, rotated):
    """fluent/fluentd-kubernetes-daemonset#465: only some of several quick rotations were read."""
    tail.paths = ("app.log",)
    append(b"0\n")
    tail.read()
    pause()
    for number in (1, 2):
        append(b"%d\n" % number)
        LOG.rename(rotated % number)
    append(b"another service\n", "app-2.log")
    append(b"3\n")
    assert tail.lines() == [b"1", b"2", b"3"]


@pytest.mark.parametrize("compression", ["none", "at once", "at the next rotation"])
@pytest.mark.parametrize(
    "name", ["%Y-%m/app-%m-%d-%Y-1.log", "app.log.%Y%m%d-%H%M%S", "app.log_%FT%TZ-%b", "%F-app.log"]
)
def test_dated_rotations_are_read_in_order(tail, pause, name, compression):
    """Log4j has a folder for each month, and the kubelet compresses one rotation later."""
    tail.paths, rotated, times = ("app.log",), [], iter(range(int(time.time()) - 60, 2**32))

    def write(path, data):
        path.parent.mkdir(exist_ok=True)
        append(data, path)
        os.utime(path, (next(times),) * 2)

    write(LOG, b"0\n")
    assert tail.lines() == [b"0"]
    pause()
    for month in (1, 2, 3):
        rotated.append(Path(time.strftime(name, (2027, month, 1, 0, 0, 0, 0, 1, 0))))
        write(Path(f"{rotated[-1]}.gz".replace("app", "app-error")), gzip.compress(b"0\nother\n"))
        write(LOG, b"%d\n" % month)
        LOG.rename(rotated[-1])
        if compression == "at once" or (compression != "none" and month > 1):
            path = rotated.pop(0)
            write(Path(f"{path}.gz"), gzip.compress(path.read_bytes()))
            path.unlink()
    write(LOG, b"4\n")
    assert tail.lines() + tail.lines() == [b"1", b"2", b"3", b"4"]
    assert not tail.states()


@pytest.mark.parametrize(
    "ages",
    [
        {"3.gz": 3, "2.gz": 1, "1": 2},
        {"8.gz": 4, "9.gz": 3, "10.gz": 1, "11": 2},
        {"3": 3, "2": 2, "1.gz": 1},
    ],
    ids=["compressed late", "ascending", "compression was turned on"],
)
def test_numbered_rotations_are_read_in_order(tail, pause, ages):
    append(b"0\n")
    os.utime(LOG, (time.time() - 60,) * 2)
    assert tail.lines() == [b"0"]
    pause()
    now = time.time()
    for suffix, age_s in ages.items():
        append(f"{suffix}\n".encode())
        path, data = Path(f"{LOG}.{suffix}"), LOG.read_bytes()
        path.write_bytes(gzip.compress(data) if suffix.endswith(".gz") else data)
        os.utime(path, (now - age_s,) * 2)
        LOG.unlink()
    append(b"new\n")
    assert tail.lines() + tail.lines() + tail.lines() == [*map(str.encode, ages), b"new"]


def test_rotations_with_truncated_times_are_read_once(tail, pause):
    second = int(time.time()) - 60
    append(b"0\n")
    os.utime(LOG, (second + 0.5,) * 2)
    assert tail.lines() == [b"0"]
    pause()
    for number in (3, 2, 1):
        append(b"%d\n" % number)
        Path(f"{LOG}.{number}.gz").write_bytes(gzip.compress(LOG.read_bytes()))
        os.utime(LOG, (second + 0.6,) * 2)
        os.utime(f"{LOG}.{number}.gz", (second,) * 2)
        LOG.unlink()
    append(b"new\n")
    assert tail.lines() + tail.lines() + tail.lines() == [b"3", b"2", b"1", b"new"]


def test_briefly_missing_folder_keeps_its_offsets(tail, pause, clock):
    tail.paths = ("sub/**/*.log",)
    Path("sub").mkdir()
    append(b"1\nha", "sub/a.log")
    assert tail.lines() == [b"1"]
    Path("sub").rename("away")
    for _ in range(4):
        pause()
        clock.shift(60)
        assert tail.lines() == []
    Path("away").rename("sub")
    append(b"lf\n", "sub/a.log")
    assert tail.lines() == [b"half"]


def test_edited_patterns_keep_offsets_and_drop_other_files(tail):
    append(b"1\n")
    append(b"1\n", "other.log")
    tail.read()
    tail.stop()
    tail.paths = ("*.txt",)
    append(b"2\n", LOG.rename("app.txt"))
    append(b"unwanted\n", "other.log")
    assert tail.lines() == [b"2"]


def test_oversized_line_needs_bounded_memory(tail):
    append(b"a\nx")
    os.truncate(LOG, 150 * 2**20)
    append(b"\nb\n")
    records = []
    tracemalloc.start()
    try:
        for _ in range(45):
            records += tail.read()
            tail.stop()
        assert tracemalloc.get_traced_memory()[1] < 40 * 2**20
    finally:
        tracemalloc.stop()
    assert [each.error or each.value for each in records] == [
        b"a", "the line has 16 MiB or more", b"b",
    ]  # fmt: skip


def test_only_regular_text_files_are_read_and_only_once(tail, pause):
    tail.paths = ("*", "*.log")
    for module in (gzip, bz2, lzma):
        append(module.compress(b"no\n") + b"\n", module.__name__)
    append("no\n".encode("utf-16"), "wide")
    os.mkfifo("fifo")
    Path("folder").mkdir()
    append(b"yes\n")
    for name, target in {"link": LOG, "loop": "loop", "dangling": "nothing"}.items():
        Path(name).symlink_to(target)
    os.link(LOG, "hard")
    assert tail.lines() == [b"yes"]
    pause()
    assert tail.lines() == []
    assert len(tail.context.warnings) == 4


@pytest.mark.parametrize("pattern", ["**", "**/*.log", "**/c/**/*"])
def test_recursive_pattern_ends_at_symlink_cycles(tail, pattern):
    tail.paths = (pattern,)
    for folder in ("a", "b[", "b[/c"):
        Path(folder).mkdir()
        Path(folder, "cycle").symlink_to(".")
        Path(folder, "again").symlink_to(".")
    append(b"1\n", log := Path("b[/c/app.log").absolute())
    assert [(each.key, each.value) for each in tail.read()] == [(bytes(log), b"1")]


def test_symlink_follows_rotation_and_a_new_target(tail, pause):
    """fluent/fluent-bit#375: Kubernetes' logs are symlinks to rotated files."""
    Path("pod").mkdir()
    LOG.symlink_to("pod/0")
    append(b"1\n")
    assert tail.lines() == [b"1"]
    pause()
    append(b"2\n")
    rotate(Path("pod/0"))
    append(b"3\n")
    assert tail.lines() == [b"2", b"3"]
    pause()
    append(b"4\n")
    LOG.unlink()
    LOG.symlink_to("pod/1")
    append(b"5\n")
    assert tail.lines() == [b"4", b"5"]


def test_name_need_not_be_utf8(tail, pause):
    name = b"\xe9 %41\n.log"
    for line in (b"1", b"2"):
        append(line + b"\n", os.fsdecode(name))
        [record] = tail.read()
        assert (record.value, record.key) == (line, os.getcwdb() + b"/" + name)
        pause()


def test_unreadable_files_wait_and_do_not_stop_others(tail):
    tail.paths = ("**/*.log",)
    Path("sub").mkdir()
    names = ("a.log", "b.log", "sub/c.log")
    for name in names:
        append(b"1\n", name)
    tail.read()
    tail.stop()
    for name in names:
        append(f"{name}\n".encode(), name)
    for name in ("a.log", "sub"):
        Path(name).chmod(0)

    def read():
        drop_capabilities()
        return tail.lines(), list(tail.create().check(tail.position))

    with ThreadPoolExecutor(1) as thread:
        lines, findings = thread.submit(read).result(60)
    for name in ("a.log", "sub"):
        Path(name).chmod(0o700)
    assert (lines, tail.states()) == ([b"b.log"], ["permission_denied", "possible_gap"])
    assert ["a.log" in each.remedy for each in findings if each.is_error] == [True]
    tail.stop()
    assert sorted(tail.lines()) == [b"a.log", b"sub/c.log"]
    assert tail.states() == []


def test_reset_skips_a_file_once_it_is_readable(tail):
    append(b"1\n")
    LOG.chmod(0)

    def reset():
        drop_capabilities()
        with pytest.raises(OutageError, match="connect check"):
            tail.create().reset(None, Reset("latest"))
        assert "permission denied" in str(list(tail.create().check(None)))
        LOG.chmod(0o600)
        return tail.create().reset(None, Reset("latest"))

    with ThreadPoolExecutor(1) as thread:
        tail.position = thread.submit(reset).result(60)
    tail.stop()
    append(b"2\n")
    assert tail.lines() == [b"2"]


@pytest.mark.parametrize("owner", ["source", "other"])
@pytest.mark.parametrize("denied", ["sub/app.log", "sub/app.log.1", "sub"])
def test_printed_command_makes_a_file_readable(tail, denied, owner):
    if owner == "other" and (os.geteuid() or not shutil.which("setfacl")):
        pytest.skip("needs root and setfacl")
    tail.paths, log = ("sub/app.log",), Path("sub/app.log")
    log.parent.mkdir()
    append(b"1\n2\n", log)
    assert tail.lines(1) == [b"1"]
    tail.stop()
    if denied.endswith(".1"):
        rotate(log)
    Path(denied).chmod(0)
    if owner == "other":
        shutil.chown(denied, "nobody")
    with ThreadPoolExecutor(1, initializer=drop_capabilities) as thread:
        assert thread.submit(tail.lines).result(60) == []
        [state] = tail.context.tables
        subprocess.run(shlex.split(state.remedy.split("`")[1]), check=True)
        append(b"3\n", log)
        assert (thread.submit(tail.lines).result(60), tail.states()) == ([b"2", b"3"], [])


def test_reset_that_a_rotation_interrupts_succeeds_when_it_is_repeated(tail, monkeypatch):
    append(b"1\n")
    append(b"1\n", "b.log")
    opened = []

    def rotate_before_reopening(path, *arguments, real=os.open):
        if path in opened:
            rotate(Path(path))
        opened.append(path)
        return real(path, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(resource, "getrlimit", lambda _: (4, 4))  # only one file stays open
        patch.setattr(os, "open", rotate_before_reopening)
        with pytest.raises(OutageError) as caught:
            tail.create().reset(None, Reset("latest"))
    assert caught.value.remedy == "try again"
    tail.position = tail.create().reset(None, Reset("latest"))
    tail.stop()
    append(b"2\n")
    append(b"3\n", "b.log")
    assert sorted(tail.lines()) == [b"2", b"3"]


def drop_capabilities():
    """Make file modes apply to this thread, even for root."""
    if os.geteuid() == 0:
        header = (ctypes.c_uint32 * 2)(0x20080522, 0)
        assert ctypes.CDLL(None).capset(header, (ctypes.c_uint32 * 6)()) == 0


def test_thousand_files_fit_descriptor_and_checkpoint_limits(tail):
    for number in range(1001):
        append(b"%d\n" % number, f"{number:0150}.log")
    limits, before = resource.getrlimit(resource.RLIMIT_NOFILE), psutil.Process().num_fds()
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, limits[1]))
    try:
        lines = tail.lines()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert len(lines) == 1000
    assert psutil.Process().num_fds() - before < 300
    assert len(json.dumps(tail.position)) < 400_000
    assert tail.warned("1000 are tracked")
    assert tail.states() == ["file_limit"]
    Path(f"{int(lines[0]):0150}.log").unlink()
    lines += wait_until(tail.lines, timeout_s=60, pause_s=0.1)
    assert sorted(map(int, lines)) == list(range(1001))
    assert tail.states() == []


def test_backlog_does_not_starve_other_files(tail):
    append(b"busy\n" * 100_000)
    tail.read(10)
    append(b"quiet\n", "b.log")
    assert b"quiet" in tail.lines(10) + tail.lines(10)


def test_position_of_another_host_needs_its_files(tail):
    append(b"1\n2\n")
    tail.read(1)
    tail.stop()
    tail.position["host"] = "former-container"
    assert tail.lines() == [b"2"]
    LOG.write_bytes(b"other content\n")
    with pytest.raises(FatalError, match=r"host web2.*reset"):
        tail.create().open(tail.position | {"host": "web2"})
    with pytest.raises(FatalError, match="newer release"):
        tail.create().open({"version": 2})
    tail.position = tail.create().reset(tail.position | {"host": "web2"}, Reset("earliest"))
    tail.stop()
    assert tail.lines() == [b"other content"]


@pytest.mark.parametrize(("action", "expected"), [("earliest", [b"1", b"23"]), ("latest", [b"23"])])
def test_reset_keeps_lines_whole(tail, action, expected):
    append(b"1\n2")
    tail.position = tail.create().reset({"host": "another"}, Reset(action))
    tail.stop()
    append(b"3\n")
    assert tail.lines() == expected


@pytest.mark.parametrize(("offset", "first"), [(0, 0), (3, 1), (4, 1), (6, 2)])
def test_filestream_offset_is_taken_over(tail, offset, first):
    append(b"aa\nbb\n")
    tail.position = {"filestream": {"filename": "app.log", "position": offset}}
    assert tail.lines() == [b"aa", b"bb"][first:]
    assert tail.warned("may repeat") == (offset == 4)
    tail.stop()
    append(b"cc\n")
    assert tail.lines() == [b"cc"]


@pytest.mark.parametrize(
    ("name", "offset", "error"),
    [("a.log", 9, GapError), ("a.txt", 0, ConfigError), ("a.log", -1, ConfigError)],
)
def test_wrong_filestream_offset_is_refused(tail, name, offset, error):
    append(b"1\n", name)
    with pytest.raises(error, match="initial_position"):
        tail.create().open({"filestream": {"filename": name, "position": offset}})
    tail.stop()
    tail.paths = (name,)
    assert tail.lines() == [b"1"]


@pytest.mark.parametrize(("written", "resumed"), [(6, 6), (5, 3)])
def test_filestream_characters_count_if_the_topic_agrees(pipeline, written, resumed):
    lines = [f"é€🙂{number}".encode() for number in range(9)]  # 6 units and 11 bytes with the LF
    append(b"\n".join([*lines, b""]), pipeline.folder / LOG)
    pipeline.produce("t", lines[:written])
    position = {"filestream": {"filename": "app.log", "position": 36}}
    file = pipeline.source(type="tail", paths=["*.log"], topic="t", initial_position=position)
    pipeline.start(file)
    assert pipeline.values("t", written + 1) == lines[:written] + lines[resumed:]


def test_check_warns_of_what_will_not_be_read(tail):
    tail.paths = ("*.log", "typo/*")
    append(b"1\r2\r")
    pattern, line = tail.create().check(None)
    assert "typo" in pattern.problem
    assert "CRLF" in line.remedy


@pytest.mark.parametrize(
    ("remedy", "content"),
    [("check paths", None), ("LF or CRLF", b"1\r2\r"), ("plain UTF-8", "1\n2\n".encode("utf-16"))],
)
def test_corrected_file_is_read_whole(tail, pause, remedy, content):
    if content:
        append(content)
    assert [remedy in each.remedy for each in tail.create().check(None)] == [True]
    tail.stop()
    assert tail.lines() == []
    pause()
    append(b"1\n2\n", ".part")
    Path(".part").rename(LOG)
    assert tail.lines() == [b"1", b"2"]


def test_lines_of_a_moved_file_arrive_once_its_folder_is_listed(tail):
    append(b"1\n")
    tail.read()
    tail.stop()
    append(b"2\n")
    list(Rotator(name="../archive/app.log.%d").steps())
    assert (tail.lines(), tail.warned("rotated_folders")) == ([], True)
    tail.stop()
    tail.settings = {"rotated_folders": ("../archive",)}
    assert (tail.lines(), tail.states()) == ([b"2"], [])


@pytest.mark.parametrize("seed", range(sliced(ci=5, full=20)))
def test_random_history_delivers_each_line_once_in_order(tail, seed):
    random, records = Random(seed), []
    tail.paths = (random.choice(["*.log", "*"]),)
    written = {Path(f"{name}.log").absolute(): b"" for name in "abc"}
    for path in written:
        path.touch()
    tail.read()
    for step in range(150):
        path = random.choice(list(written))
        match random.choice(["write", "write", "write", "rotate", "read", "read", "stop", "crash"]):
            case "write":
                data = b"".join(random.choices([b"\n", b"h" * 700, b"%d" % step], k=6))
                append(data, path)
                written[path] += data
            case "rotate":
                append(b"\n", path)
                written[path] += b"\n"
                rotate(path)
            case "read":
                records += tail.read(random.randint(1, 8))
            case "stop":
                tail.stop()
            case "crash":
                committed = tail.position
                tail.read()
                tail.stop()
                tail.position = committed
    records += tail.read()
    for path, data in written.items():
        assert [each.value for each in records if each.key == bytes(path)] == data.split(b"\n")[:-1]


def test_line_above_the_topic_limit_stops_or_is_a_dead_letter(pipeline):
    append(b"a\n" + b"x" * 2**21 + b"\nb\n", pipeline.folder / LOG)
    settings = {"type": "tail", "paths": ["*.log"], "topic": "t", "key": "none", "partitions": 1}
    status = pipeline.start(pipeline.source(**settings)).wait_for("failed")
    assert "app.log at byte 2" in status.error
    pipeline.start(pipeline.source(dead_letters="dead", **settings))
    assert [each[4:6] for each in pipeline.records("t", 2)] == [(None, b"a"), (None, b"b")]
    assert pipeline.records("dead", 1)[0].header("streambus.origin").endswith("at byte 2")


def test_reopening_reads_uncommitted_lines_of_a_deleted_file_again(tail):
    append(b"1\n2\n")
    assert tail.lines(1) == [b"1"]
    committed = tail.position
    assert tail.lines() == [b"2"]
    LOG.unlink()
    tail.source.open(committed)
    assert tail.lines() == [b"2"]


@pytest.mark.parametrize("suffix", COMPRESSORS)
@pytest.mark.parametrize("is_cut", [False, True])
def test_misnamed_rotation_is_read_and_a_cut_one_is_a_possible_gap(tail, suffix, is_cut):
    append(b"1\n")
    tail.read()
    tail.stop()
    append(COMPRESSORS[suffix](b"1\n2\n3\n")[: -5 if is_cut else None], "app.log.1.gz")
    LOG.unlink()
    expected = ([], {"possible_gap"}) if is_cut else ([b"2", b"3"], set())
    assert (tail.lines(), set(tail.states())) == expected


FORMER_READ = """
import json, pathlib, sys
from streambus_connect import Context, Limits
from streambus_connect._tail.source import TailSettings, TailSource, __file__ as path
assert ".zip" in path
tail = TailSource(TailSettings(paths=("*.log",), topic="t"), Context("", pathlib.Path.cwd(), None))
tail.open(json.loads(sys.argv[1]))
records, position = tail.read(Limits())
print(json.dumps([[int(each.value) for each in records], position]))
"""


def test_rollback_continues_after_a_possible_gap(tail, former, monkeypatch):  # noqa: F811 - a fixture
    append(b"1\n")
    append(b"2\n", "b.log")
    tail.read()
    tail.stop()
    list(Rotator(suffix=".gz").steps())
    Path("b.log").write_bytes(b"3\n")
    append(b"4\n")
    assert (sorted(tail.lines()), tail.states()) == ([b"3", b"4"], ["possible_gap"])
    tail.stop()
    append(b"5\n", "b.log")
    monkeypatch.setenv("PYTHONPATH", str(former))
    command = [sys.executable, "-c", FORMER_READ, json.dumps(tail.position)]
    numbers, tail.position = json.loads(subprocess.check_output(command, timeout=120))
    append(b"6\n")
    assert (numbers, tail.lines()) == ([5], [b"6"])


JOINED = {"multiline_start": "^#", "multiline_timeout_ms": 10**9}


@pytest.mark.parametrize(
    "rule",
    [{"multiline_start": "^[éö]"}, {"multiline_continuation": r"^\s|^$"}, {"multiline_end": ";$"}],
)
def test_multiline_records_stay_whole_byte_by_byte(tail, pause, rule):
    """fluent/fluent-bit#11265: buffered text was lost at a restart."""
    tail.settings, lines = rule | {"multiline_timeout_ms": 10**9}, []
    for byte in "\ufeff orphan;\né\r\n\n a;\r\nö;\nö\n".encode() + b" \xff\n":
        append(bytes([byte]))
        lines += tail.lines()
        pause()
    assert [each.decode() for each in lines] == [" orphan;", "é\n\n a;", "ö;"]


def test_multiline_timeout_counts_from_the_last_line(tail, monkeypatch):
    tail.settings, now = {"multiline_start": "^#"}, 0
    with monkeypatch.context() as patch:
        patch.setattr(
            "streambus_connect._tail.multiline.time", SimpleNamespace(monotonic=lambda: now)
        )
        for line in (b"#\n", b"a\n", b"b\n", b""):
            append(line)
            assert tail.lines() == []
            now += 4
        assert tail.lines() == [b"#\na\nb"]
        append(b"late\n#\n")
        assert tail.lines() == [b"late"]


def test_multiline_pattern_ignores_color_codes(tail):
    tail.settings = JOINED
    append(b"\x1b[1;31m#\x1b[0m\na\n" * 2)
    assert tail.lines() == [b"\x1b[1;31m#\x1b[0m\na"]


def test_multiline_size_limit_drops_nothing(tail):
    tail.settings, long = JOINED | {"multiline_bytes_max": 6}, b"x" * 300_000
    append(b"#\n1\n2\n3\n%b\n#\n%b\n#\n4\n#\n" % (long, b"y" * 2**24))
    found = [each.error or each.value for each in tail.read() + tail.read()]
    assert found == [b"#\n1\n2", b"3", long, b"#", "the line has 16 MiB or more", b"#\n4"]
    assert tail.warned("split")
    tail.stop()
    tail.settings = JOINED
    append(b"1\n2\n3\n#\n")
    assert tail.lines() == [b"#\n1\n2\n3"]


def test_multiline_records_cross_chunks_of_a_compressed_rotation(tail):
    tail.settings = JOINED | {"multiline_bytes_max": 2000}
    written = [b"#%d" % each + b"\n%0300d" % each * 3 for each in range(1000)]
    append(b"\n".join(written))
    lines = tail.lines(1)
    tail.stop()
    list(Rotator(suffix=".zst").steps())
    append(b"#\n")
    assert lines + tail.lines() == written


@pytest.mark.parametrize("mode", ROTATIONS)
@pytest.mark.parametrize("seed", range(sliced(ci=1, full=3)))
def test_multiline_records_survive_rotations_and_crashes(tail, clock, mode, seed):
    """elastic/beats#47336, fluent/fluent-bit#3538: a rotation split a record."""
    tail.paths, tail.settings = ("app.log",), JOINED | {"rotated_folders": ("../archive", "old")}
    random, rotator = Random(seed), Rotator(**ROTATIONS[mode])
    append(text := b"#a\n#b\n")
    lines = tail.lines()
    for number in range(30):
        append(line := random.choice([b"#", b" ", b" "]) + b"%d\n" % number)
        text += line
        action, committed = random.choice(["rotate", "read", "read", "crash"]), tail.position
        if action == "rotate":
            at = LOG.stat().st_mtime_ns
            wait_until(lambda at=at: LOG.touch() or LOG.stat().st_mtime_ns > at, pause_s=0.001)
            list(rotator.steps())
        elif action == "read":
            lines += tail.lines(random.choice([1, 50]))
            clock.shift(random.choice([0, 60]))
        else:
            tail.read()
            tail.stop()
            tail.position = committed
    append(b"#\n")
    assert lines + tail.lines() == [b"#" + each[:-1] for each in text.split(b"#")[1:]]
    assert tail.states() == []


def test_unfinished_first_record_is_not_repeated_by_a_replacement(tail):
    tail.settings, lines = JOINED, []
    for content in (b"#\n", b"#\n1\n", b"#\n1\n#\n"):
        append(content, ".part")
        Path(".part").rename(LOG)
        lines += tail.lines()
    assert lines == [b"#\n1"]


@pytest.mark.parametrize(("rule", "offsets"), [({}, [3, 6, 8, 10]), (JOINED, [3, 8])])
def test_headers_name_host_file_and_offset(tail, rule, offsets):
    tail.settings = rule | {"origin_headers": True}
    append("\ufeff#\r\na\n#\n#\n".encode())
    same = {"streambus.host": socket.gethostname().encode(), "streambus.file": bytes(LOG.resolve())}
    expected = [same | {"streambus.file.offset": b"%d" % each} for each in offsets]
    assert [dict(each.headers) for each in tail.read()] == expected


@pytest.mark.parametrize(("others", "pattern"), [({}, "("), ({}, "[[:space:]]"), (JOINED, ";")])
def test_invalid_multiline_pattern_is_named(others, pattern):
    with pytest.raises(ConfigError, match="multiline_end"):
        TailSettings(paths=("a",), topic="t", multiline_end=pattern, **others)


@pytest.mark.parametrize("pattern", ["app.log", "app.log*"])
def test_archived_rotation_needs_no_permission(tail, pause, clock, pattern):
    tail.paths = (pattern,)
    append(b"1\n")
    tail.read()
    rotate()
    append(b"2\n")
    for _ in range(3):
        tail.read()
        clock.shift(60)
    pause()
    Path("app.log.1").chmod(0)
    append(b"3\n")

    def read():
        drop_capabilities()
        return tail.lines()

    with ThreadPoolExecutor(1) as thread:
        assert (thread.submit(read).result(60), tail.states()) == ([b"3"], [])
        tail.stop()
        Path("app.log.1").chmod(0o200)
        append(b"late\n", "app.log.1")
        assert (thread.submit(read).result(60), tail.states()) == ([], ["permission_denied"])


def test_log_that_is_read_and_then_removed_is_no_possible_gap(tail, clock):
    append(b"1\n")
    tail.read()
    LOG.unlink()
    for _ in range(2):
        clock.shift(60)
        tail.read()
    tail.stop()
    assert tail.lines() == tail.states() == []
