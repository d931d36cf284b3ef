"""`diagonal` keeps every combination for the release gate, and every value for CI."""

import pytest

from tests.broker.matrices import diagonal
from tests.support.slices import full_only


def test_each_value_runs_in_ci_and_the_ids_are_pytests():
    @diagonal
    @pytest.mark.parametrize("flag", [False, True], ids=["off", "on"])
    @pytest.mark.parametrize(("call", "options"), [(min, {}), (max, {}), (None, 1.5)])
    def example(flag, call, options): ...

    [mark] = example.pytestmark
    names, cases = mark.args
    assert names == ["call", "options", "flag"]
    assert len(cases) == 6
    assert {each.id: each.values for each in cases if full_only not in each.marks} == {
        "min-options0-off": (min, {}, False),
        "max-options1-on": (max, {}, True),
        "None-1.5-off": (None, 1.5, False),
    }
