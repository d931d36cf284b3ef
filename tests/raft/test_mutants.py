"""Every seeded bug still applies; ``hatch run mutants raft`` checks that each is detected."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

import streambus_raft
from tests.raft.mutant_list import MUTANTS
from tests.support.seeded_bugs import patched

SOURCES = Path(streambus_raft.__file__).parent


def test_each_seeded_bug_changes_its_function() -> None:
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)
    for mutant in MUTANTS:
        source = (SOURCES / f"{mutant.module.replace('.', '/')}.py").read_text(encoding="utf-8")
        changed = patched(source, mutant)
        compile(ast.fix_missing_locations(changed), mutant.module, "exec")
        assert ast.unparse(changed) != ast.unparse(ast.parse(source)), mutant.name


def test_missing_mutation_site_is_reported() -> None:
    mutant = MUTANTS[0]
    for stale in (mutant._replace(old="gone"), mutant._replace(function="gone")):
        with pytest.raises(LookupError, match=mutant.name):
            patched(
                (SOURCES / f"{mutant.module.replace('.', '/')}.py").read_text(encoding="utf-8"),
                stale,
            )
