"""Finished records are not redelivered, but records in progress are: see `WorkerRestarts`."""

from __future__ import annotations

import pytest

from tests.coordinators.worker_restarts import WorkerRestarts


@pytest.mark.parametrize("seed", range(3))
def test_next_worker_resumes_where_the_last_stopped(seed: int) -> None:
    assert WorkerRestarts(seed).run() > 3
