"""A slice of ``simulate links``, and the seeded bugs."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.links.mutants import MUTANTS, is_caught
from tests.links.simulate import Scenario
from tests.support.slices import sliced

if TYPE_CHECKING:
    from tests.support.seeded_bugs import Mutant


@pytest.mark.timeout(600)
def test_sites_swap_roles_under_faults() -> None:
    assert Scenario(seed=0, duration_s=sliced(ci=1.0, full=3.0)).run().acknowledged > 10


@pytest.mark.parametrize(
    "mutant", sliced(ci=MUTANTS[-1:], full=MUTANTS), ids=lambda each: each.name
)
def test_a_seeded_bug_is_caught(mutant: Mutant) -> None:
    assert is_caught(mutant), mutant.effect
