"""A short chaos run: process faults, plus network and disk faults if available."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from array import array
from contextlib import suppress
from pathlib import Path

import pytest

from tests.chaos import disk, health, ledger, logs, network, tools, worker_group
from tests.chaos.load import UNKNOWN, Sender, evaluate, number_of
from tests.support.slices import full_only

ROOT = Path(__file__).parents[2]


def chaos(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "tests.chaos", *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.timeout(600)  # seconds may become minutes on a busy machine
def test_nothing_is_lost_in_a_few_seconds_of_chaos(tmp_path: Path) -> None:
    faults = ["kill", "worker_kill"]
    faults += [] if network.unavailable_reason() else ["partition"]
    faults += [] if disk.unavailable_reason() else ["disk_full"]
    result = tmp_path / "result.json"
    done = chaos(
        "--minutes", "0.08", "--every", "1", "--pause-max", "2", "--rate", "300", "--patience", "4",
        "--seed", "4", "--faults", ",".join(faults), "--basic", "--json", str(result),
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    told = json.loads(result.read_text())
    assert sum(told["faults"].values()) >= 1
    assert told["acknowledged"] > 0
    assert told["problems"] == []


@full_only
@pytest.mark.timeout(600)  # as above
def test_interrupted_run_checks_its_partial_results(tmp_path: Path) -> None:
    result = tmp_path / "result.json"
    command = [sys.executable, "-m", "tests.chaos", "--minutes", "60", "--every", "0.5", "--rate",
               "200", "--pause-max", "300", "--patience", "4", "--seed", "2", "--faults", "pause",
               "--basic", "--json", str(result)]  # fmt: skip
    with subprocess.Popen(
        command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as run:
        assert run.stderr is not None
        assert any(line.startswith("seed") for line in iter(run.stderr.readline, ""))
        with suppress(subprocess.TimeoutExpired):
            run.wait(12)  # probably mid-fault; the checks run in either case
        run.send_signal(signal.SIGTERM)
        said, complained = run.communicate(timeout=300)
    assert run.returncode == 0, said + complained
    assert "interrupted" in said
    told = json.loads(result.read_text())
    assert (told["interrupted"], told["judged"], told["problems"]) == (True, True, [])


def test_an_unknown_fault_is_refused() -> None:
    done = chaos("--faults", "kill,flood")
    assert done.returncode == 2
    assert "no such fault: flood" in done.stderr


@pytest.mark.parametrize(
    ("log", "problem"),
    [
        ([0, 1, 2], None),
        ([0, 2, 1], "1 of producer 0 was acknowledged at 1: 2 is there"),
        ([0, 1, 1, 2], "1 of producer 0 are doubled"),
        ([0, 1], "1 acknowledged of producer 0 are lost"),
        ([0, UNKNOWN, 2], "holds records of others"),
        ([0, 1, 2, 4, 3], "changed their order"),
    ],
)
def test_checker_detects_violations(log: list[int], problem: str | None) -> None:
    sender = Sender(0, 0.0, offsets=array("q", [0, 1, 2, UNKNOWN, UNKNOWN]))
    found = evaluate(sender, array("q", log))
    if problem is None:
        assert found == []
    else:
        assert any(problem in each for each in found), found


@pytest.mark.parametrize(
    ("value", "number"), [(b"1-23", 23), (b"11-23", UNKNOWN), (b"", UNKNOWN), (None, UNKNOWN)]
)
def test_record_encodes_its_number(value: bytes | None, number: int) -> None:
    assert number_of(value, b"1-") == number


@pytest.mark.skipif(
    bool(disk.unavailable_reason()), reason=disk.unavailable_reason() or "there are small disks"
)
def test_power_cut_loses_only_unsynced_data(tmp_path: Path) -> None:
    small = disk.SmallDisk(tmp_path / "disk", 16 << 20)
    try:
        with (tmp_path / "disk" / "synced").open("wb") as file:
            file.write(b"kept")
            file.flush()
            os.fsync(file.fileno())
        small.cut_power()
        assert small.remount()
        assert (tmp_path / "disk" / "synced").read_bytes() == b"kept"
        small.fill()
        with pytest.raises(OSError, match="No space left"):
            (tmp_path / "disk" / "more").write_bytes(bytes(8192))
        small.empty()
        (tmp_path / "disk" / "more").write_bytes(bytes(8192))
    finally:
        small.close()


@pytest.mark.skipif(
    bool(tools.strace_unavailable_reason()),
    reason=tools.strace_unavailable_reason() or "there is strace",
)
def test_injected_system_call_failures_last_while_enabled(tmp_path: Path) -> None:
    program = (
        "import os, sys\n"
        "f = os.open(sys.argv[1], os.O_CREAT | os.O_RDWR)\n"
        "print(f, flush=True)\n"
        "for line in sys.stdin:\n"
        "    try: os.fdatasync(f)\n"
        "    except OSError as error: print(error.errno, flush=True)\n"
        "    else: print('fine', flush=True)\n"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program, str(tmp_path / "file")],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    ) as process:  # fmt: skip
        assert process.stdin is not None
        assert process.stdout is not None

        def sync() -> str:
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write("again\n")
            process.stdin.flush()
            return process.stdout.readline().strip()

        process.stdout.readline()
        calls = tools.FailingCalls(process.pid, "fdatasync", 2, tmp_path / "strace")
        with calls:
            assert [sync(), sync(), sync()] == ["fine", "5", "5"]
        assert calls.failed() == 2
        assert sync() == "fine"
        process.stdin.close()


def test_unhandled_records_are_reported() -> None:
    sender = Sender(1, 1.0, array("q", [0, 1, UNKNOWN, 3, 4]))
    times = worker_group.count(["1 0 2", "0 0 9", "1 1 4"])[1]
    assert list(times) == [1, 2, 1, 1]
    (problem,) = worker_group.evaluate(sender, times)
    assert problem.startswith(
        "1 acknowledged records of partition 1 were handled by no worker: [4]"
    )
    assert not worker_group.evaluate(sender, worker_group.count(["1 0 5"])[1])


@pytest.mark.parametrize(
    ("first", "second", "applied", "problem"),
    [
        ([1, 2], [1, 2], [1, 2], None),
        ([1, 2, 3], [1, 2, 3], [1, 2, 3], None),  # the response to the commit was lost
        ([1, 2], [1, 2, 3], [1, 2], "[3] are in one partition only"),
        ([1], [1], [1], "[2] were committed or read, and are lost"),
        ([1, 2, 7], [1, 2, 7], [1, 2, 7], "[7] were aborted"),
        ([1, 2], [1, 2, 2], [1, 2], "[2] are repeated"),
        ([1, 2], [1, 2], [2], "wrong last value"),
    ],
)
def test_the_ledger_notices_broken_transactions(first, second, applied, problem) -> None:
    book = ledger.Ledger()
    book.committed += [1, 2]
    journal = [[logs.Entry(n, None, b"%d" % n) for n in each] for each in (first, second)]
    state = [logs.Entry(n, *ledger.change_of(n)) for n in applied]
    found = book.problems(dict(enumerate(journal)), {0: state})
    assert [problem in each for each in found] == ([True] if problem else [])


def test_a_copy_may_differ_by_compaction_only() -> None:
    pairs = (b"a", b"1"), (b"b", b"1"), (b"a", b"2"), (b"b", None), (None, b"x"), (None, b"y")
    log = [logs.Entry(offset, *pair) for offset, pair in enumerate(pairs)]
    needed = [n for n in range(6) if logs.differences("t", {0: log}, {0: log[:n] + log[n + 1 :]})]
    assert needed == [2, 3, 4, 5]


@pytest.mark.parametrize(
    ("progress", "claims", "is_violation"),
    [(0, {"can_write"}, True), (0, {"can_read"}, False), (1, {"can_write"}, False)],
)
def test_only_a_long_stall_that_health_denies_is_a_violation(progress, claims, is_violation):
    watch = health.HealthMonitor(30)
    watch.observe({health.Client("producer", "can_write", 0)}, {"can_write"}, 0)
    for now_s in (20, 40):
        assert not watch.problems
        watch.observe({health.Client("producer", "can_write", progress)}, claims, now_s)
    assert bool(watch.problems) == is_violation
