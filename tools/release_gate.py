"""Runs the steps of the release gate, and reports them. `.ci/release-gate` installs their programs.

Every attempt is recorded under its commit, so another run continues with the steps that have not
passed. The report also lists earlier failures, since a step that passes only sometimes has a fault.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

# Each long drill is a step, so that a failure or an interruption does not repeat the others.
_LONG_DRILLS = {
    "upgrade": "test_upgrade_drill.py",
    "tiering": "remote and test_drill.py",
    "pipeline": "test_guides.py",
    "migrations": "test_django_drill.py",
    "overload": "test_overload_drill.py",
    "turnover": "test_turnover_drill.py",
    "alerts": "test_alert_drill.py",
    "workers": "test_worker_drill.py",
    "web": "web and test_drill.py",
    "security": "security and test_drill.py",
}
_DRILLS = _LONG_DRILLS | {"drills": f"not ({' or '.join(_LONG_DRILLS.values())})"}

_MOVE = "tests.broker.lifecycle.moved_directory"
_WINDOWS = '"$HATCH" run windows'
# trio does not start under Wine 8, and uvloop does not exist for Windows.
_WINDOWS_TESTS = f"{_WINDOWS} -m pytest -p no:cacheprovider -k 'not trio and not uvloop' $JUNIT"

# Bash commands. $REPORTS is the folder of this commit's results, and $JUNIT writes the step's own.
STEPS = {
    "newest-python": """read -r minor path <<<"$(.ci/pythons "$PYTHON")" && echo "Python 3.$minor"
        export HATCH_PYTHON="$path" HATCH_DATA_DIR="$HATCH_DATA_DIR-3.$minor"
        STREAMBUS_TEST_FULL=1 "$HATCH" run test-parallel -m "not real_time" $JUNIT""",
    "last-release": """
        "$HATCH" run test-release -n 4 --dist worksteal -m "not real_time"
        "$HATCH" run test-release --tier real-time""",
    "separate": """
        "$HATCH" run test-release --applications -n 4 --dist worksteal -m 'not real_time'""",
    # The newest Python skips these tests, because the counts are those of CPython 3.14.
    "ledger": '"$HATCH" run pytest tests/repository/test_bench_ledger.py $JUNIT',
    # It also skips these, because uWSGI embeds the Python of .python-version.
    "uwsgi": 'STREAMBUS_TEST_FULL=1 "$HATCH" run pytest tests/web/test_hosts.py -k uwsgi $JUNIT',
    "mutants": '"$HATCH" run mutants all',
    "accelerator": '"$HATCH" run fuzz protocol accelerator',
    "operators": '"$HATCH" run simulate cluster --operators --seeds 500',
    "kafka": '"$HATCH" run kafka:test -n 3 --dist loadfile $JUNIT',
    "manifests": '"$HATCH" run kubernetes:test $JUNIT',
    "kubernetes": '"$HATCH" run kubernetes:cluster $JUNIT',
    "wheels": '"$HATCH" run wheels',
    "dist": """rm -rf "$REPORTS/dist"
        "$HATCH" run dist:build --stand-in-base $REPORTS/dist""",
    "installs": """export STREAMBUS_TEST_INSTALLS="$PWD/$REPORTS/dist"
        "$HATCH" run pytest tests/releases/test_installs.py $JUNIT""",
    "macos": '"$HATCH" run macos -m pytest -n 4 --dist worksteal --tier fast $JUNIT',
    "windows-demo": f"{_WINDOWS} -m streambus_client demo",
    "windows": f"{_WINDOWS_TESTS} tests/systems tests/broker/lifecycle/test_development_broker.py",
    "windows-directory": f"""data="$REPORTS/moved" && rm -rf "$data"
        "$HATCH" run python -m {_MOVE} "$data" 0
        {_WINDOWS} -m {_MOVE} "$data" 1
        "$HATCH" run python -m {_MOVE} "$data" 2""",
    "windows-storage": f"{_WINDOWS_TESTS} --tier fast tests/storage tests/raft",
    "windows-client": f"{_WINDOWS_TESTS} --tier fast tests/client",
    "images": '"$HATCH" run images $JUNIT',
    **{name: f'"$HATCH" run drills -k "{tests}" $JUNIT' for name, tests in _DRILLS.items()},
    "racks": '"$HATCH" run racks',
    "model": '"$HATCH" run models',
}
STEPS["skips"] = '"$PYTHON" -m tools.skipped_tests' + "".join(
    f" $REPORTS/{name}.xml" for name, command in STEPS.items() if "$JUNIT" in command
)
PASSED = "passed"


class Attempt(NamedTuple):
    """One run of a step."""

    step: str
    result: str
    seconds: int


def remaining(steps: list[str], attempts: list[Attempt]) -> list[str]:
    """Return the steps whose last attempt did not pass, or has read reports that are outdated."""
    last = {attempt.step: attempt.result for attempt in attempts}
    if attempts and (attempts[-1].step != "skips" or any(last.get(x) != PASSED for x in steps)):
        last.pop("skips", None)  # it reads the other steps' reports, so it must run after them
    return [step for step in steps if last.get(step) != PASSED]


def report(commit: str | None, steps: list[str], attempts: list[Attempt]) -> str:
    """Describe all attempts of every step, and say whether the commit has passed the gate."""
    lines = []
    for step in steps:
        results = [f"{each.result} ({each.seconds} s)" for each in attempts if each.step == step]
        lines.append(f"{step:15} {', then '.join(results) or 'not run'}")
    if commit is None:
        lines.append("The working tree has uncommitted changes: these results count for no commit.")
    elif left := remaining(steps, attempts):
        lines.append(f"{commit} has NOT passed the release gate. Remaining: {', '.join(left)}.")
    else:
        lines.append(f"{commit} has passed the release gate.")
    return "\n".join(lines) + "\n"


def clean_commit() -> str | None:
    """Return the checked-out commit, or None if the working tree differs from it."""
    if subprocess.check_output(["git", "status", "--porcelain"]):
        return None
    return subprocess.check_output(["git", "rev-parse", "HEAD"], text=True).strip()


def run_bash(command: str, variables: dict[str, str]) -> int:
    """Return a command's exit status. Ctrl-C reaches it too, and is raised once it has ended."""
    received: list[int] = []
    previous = signal.signal(signal.SIGINT, lambda number, _: received.append(number))
    try:
        status = subprocess.call(["bash", "-euc", command], env=variables)
    finally:
        signal.signal(signal.SIGINT, previous)
    if received:
        raise KeyboardInterrupt
    return status


def run_step(step: str, command: str, commit: str | None, folder: Path) -> Attempt:
    """Run a step. It passes only if the working tree is still that commit afterwards."""
    print(f"\n== {step}", flush=True)
    junit = folder / f"{step}.xml"
    junit.unlink(missing_ok=True)
    variables = os.environ | {"REPORTS": str(folder), "JUNIT": f"--junitxml={junit}"}
    started = time.monotonic()
    if run_bash(command, variables):
        result = "FAILED"
    else:
        result = PASSED if clean_commit() == commit else "INVALID: the working tree changed"
    return Attempt(step, result, round(time.monotonic() - started))


def main(chosen: list[str], steps: dict[str, str]) -> int:
    """Run the chosen steps, or else the remaining ones. Return 0 if those passed."""
    if unknown := [step for step in chosen if step not in steps]:
        print(f"unknown step {unknown[0]}; the steps are {', '.join(steps)}", file=sys.stderr)
        return 2
    commit = clean_commit()
    folder = Path("build/release-gate", commit or "uncommitted")
    if commit is None:
        shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True, exist_ok=True)
    journal = folder / "attempts.jsonl"
    journal.touch()

    def attempts() -> list[Attempt]:
        return [Attempt(*json.loads(line)) for line in journal.read_text().splitlines()]

    try:
        for step in chosen or remaining(list(steps), attempts()):
            attempt = run_step(step, steps[step], commit, folder)
            with journal.open("a") as file:
                print(json.dumps(attempt), file=file)
            if clean_commit() != commit:
                return 1
    except KeyboardInterrupt:
        return 130
    finally:
        text = report(commit, list(steps), attempts())
        (folder / "report.txt").write_text(text)
        print(f"\n== {folder}/report.txt\n{text}", end="")
    whole_gate_without_commit = not chosen and commit is None
    return 1 if whole_gate_without_commit or remaining(chosen or list(steps), attempts()) else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:], STEPS))
