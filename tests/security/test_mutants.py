"""The seeded bugs still fit the code and the table; ``hatch run mutants security`` runs them."""

from __future__ import annotations

from tests.cluster.mutant_injection import changed_functions
from tests.security.mutant_list import MUTANTS
from tests.security.mutants import node_id_of, row_of


def test_each_row_has_a_seeded_bug_that_can_be_injected() -> None:
    assert set(map(row_of, MUTANTS)) == set(range(1, 51))
    for mutant in MUTANTS:
        assert changed_functions(mutant), mutant.name
        assert node_id_of(mutant)
