"""The release gate resumes on the same commit, and only there."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.repository.conftest import ROOT
from tools.release_gate import STEPS, clean_commit, main

COMMIT = "git -c user.name=a -c user.email=a@example.com commit -q --no-gpg-sign --allow-empty -m a"
THREE = {name: f"echo {name} >>build/ran; test ! -e build/break-{name}" for name in "abc"}


@pytest.fixture(autouse=True)
def repository(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path(".gitignore").write_text("build\n")
    Path("build").mkdir()
    subprocess.run(f"git init -q && git add . && {COMMIT}", shell=True, check=True)


def gate(*chosen, **commands):
    """Return the exit status, and the steps that ran."""
    Path("build/ran").write_text("")
    return main(list(chosen), THREE | commands), "".join(Path("build/ran").read_text().split())


def report():
    return Path("build/release-gate", clean_commit() or "uncommitted", "report.txt").read_text()


def test_a_second_run_repeats_only_the_failed_step_and_reports_both_attempts():
    Path("build/break-b").touch()
    assert gate() == (1, "abc")
    assert "NOT passed the release gate. Remaining: b." in report()
    Path("build/break-b").unlink()
    assert gate() == (0, "b")
    a, b, c, verdict = report().splitlines()
    assert [line.split()[1] for line in (a, b, c)] == ["passed", "FAILED", "passed"]
    assert "then passed" in b
    assert verdict == f"{clean_commit()} has passed the release gate."


def test_an_interrupted_run_reports_and_resumes():
    """The gate has its own process, because another thread of this one could delay the signal."""
    steps = THREE | {"b": "kill -INT $PPID; sleep 0.4; echo cleanup >>build/ran"}
    program = f"from tools.release_gate import main; raise SystemExit(main([], {steps}))"
    ended = subprocess.run(
        [sys.executable, "-Werror::ResourceWarning", "-c", program],
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        check=False,
    )
    assert ended.returncode == 130, ended
    assert b"ResourceWarning" not in ended.stderr
    assert Path("build/ran").read_text().split() == ["a", "cleanup"]
    assert report().count("not run") == 2
    assert gate() == (0, "bc")


def test_a_named_step_runs_again_and_its_last_result_counts():
    assert gate("a") == (0, "a")
    assert "Remaining: b, c." in report()
    Path("build/break-a").touch()
    assert gate("a") == (1, "a")
    assert "Remaining: a, b, c." in report()
    assert gate("a", "typo") == (2, "")


def test_results_count_for_no_other_commit():
    assert gate() == (0, "abc")
    subprocess.run(COMMIT, shell=True, check=True)
    assert gate() == (0, "abc")


def test_uncommitted_changes_never_pass_the_gate():
    Path("new.py").touch()
    assert gate() == gate() == (1, "abc")
    assert "count for no commit" in report()


def test_a_change_during_a_step_invalidates_it_and_stops_the_gate():
    assert gate(b="touch new.py") == (1, "a")
    Path("new.py").unlink()
    assert gate() == (0, "bc")


def test_the_real_steps_are_valid_bash():
    subprocess.run(["bash", "-n", "-c", "\n".join(STEPS.values())], check=True)


def test_skips_are_checked_again_after_another_step_has_run():
    skips = "echo s >>build/ran"
    assert gate(b="false", skips=skips) == (1, "acs")
    assert gate(skips=skips) == (0, "bs")
    assert gate("a", skips=skips) == (0, "a")
    assert "Remaining: skips." in report()
    assert gate(skips=skips) == (0, "s")
