"""Finished records are not redelivered, but records in progress are: see `Lives`."""

from __future__ import annotations

import pytest

from tests.coordinators.worker_restarts import Lives


@pytest.mark.parametrize("seed", range(3))
def test_next_worker_resumes_where_the_last_stopped(seed: int) -> None:
    assert Lives(seed).run() > 3
