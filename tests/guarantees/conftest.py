import logging
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.guarantees.bridge import Bridge
from tests.guarantees.cluster import Cluster


@pytest.fixture
def bridge(monkeypatch):
    # A killed broker does not remove its handler.
    monkeypatch.setattr(logging.getLogger("uvicorn.error"), "handlers", [])
    with Bridge() as running:
        yield running


@pytest.fixture
def cluster(bridge):
    return Cluster(bridge, 3)


@pytest.fixture
def single(bridge):
    return Cluster(bridge, 1)


@pytest.fixture
def background():
    """Starts a call in a thread, and returns its future."""
    with ThreadPoolExecutor(1) as pool:
        yield pool.submit
