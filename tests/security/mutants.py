"""``hatch run mutants security [ROW ...]``: without its guard, each row's test has to fail."""

from __future__ import annotations

import argparse
import contextlib
import io
import re
from concurrent.futures import ProcessPoolExecutor
from typing import TYPE_CHECKING

import pytest

from tests.cluster.mutant_planting import apply
from tests.repository.conftest import ROOT
from tests.security.mutant_list import MUTANTS

if TYPE_CHECKING:
    from tests.support.seeded_bugs import Mutant

_TABLE = ROOT / "docs/internals/security-failures.md"
_OPTIONS = ("-q", "-W", "ignore::pytest.PytestAssertRewriteWarning")
"""Planting imports modules that pytest would rewrite."""


def row_of(mutant: Mutant) -> int:
    return int(mutant.name.partition("-")[0])


def node_id_of(mutant: Mutant) -> str:
    """The mutant's test as pytest names it, by the link in its row."""
    link = rf"^\| {row_of(mutant)} \|.*\[`{mutant.test}`\]\(\.\./\.\./([^)]+)\)"
    found = re.search(link, _TABLE.read_text("utf-8"), re.MULTILINE)
    assert found, f"row {row_of(mutant)} does not name {mutant.test}"
    return f"{ROOT / found[1]}::{mutant.test}"


class _Failure:
    """A plugin that keeps why a test's body failed; a broken fixture proves nothing."""

    reason = ""

    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        error = call.excinfo
        if call.when == "call" and error and not error.errisinstance(pytest.skip.Exception):
            self.reason = error.exconly().partition("\n")[0]


def _failure_with(mutant: Mutant) -> str:
    """Plant the bug in this process and run its test; empty where the test does not fail."""
    apply(mutant)
    failure = _Failure()
    with contextlib.redirect_stdout(io.StringIO()):
        pytest.main(["-x", *_OPTIONS, node_id_of(mutant)], [failure])
    return failure.reason


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="mutants security", description=__doc__)
    parser.add_argument("rows", nargs="*", type=int, metavar="ROW", help="all unless named")
    rows = parser.parse_args(arguments).rows
    chosen = [each for each in MUTANTS if not rows or row_of(each) in rows]
    if not chosen:
        parser.error("the table has no such row")
    if pytest.main([*_OPTIONS, *sorted(set(map(node_id_of, chosen)))]):
        print("the tests fail without a seeded bug")
        return 1
    survivors = []
    with ProcessPoolExecutor(1, max_tasks_per_child=1) as pool:
        for mutant in chosen:
            reason = pool.submit(_failure_with, mutant).result()
            print(f"{mutant.name:24} {reason or 'SURVIVED':.110}", flush=True)
            if not reason:
                survivors.append(f"{mutant.name} ({mutant.effect})")
    print(f"{len(chosen)} seeded bugs; survived: {', '.join(survivors) or 'none'}")
    return 8 if survivors else 0
