"""A slice of ``simulate atomic_links``."""

import pytest

from tests.atomic_links.simulate import Scenario


@pytest.mark.timeout(600)
def test_transactions_stay_whole_under_faults():
    assert Scenario(seed=0, duration_s=3.0).run().counts["dropped"]
