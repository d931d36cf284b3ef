"""Pytest fixtures for users' own tests: ``def test_x(streambus_broker): ...``.

All tests share one broker, which is emptied after each test. The first test waits for the broker to
start, and later tests wait a few milliseconds. If a test creates anything other than topics, such
as groups or schemas, the broker is replaced. To give a test its own broker with custom settings,
mark it: ``@pytest.mark.streambus(auto_create_topics=True)``.

Registered under ``pytest11``; nothing of the broker is imported until a test asks for it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.errors import UnsupportedSystemError
from streambus_broker.system import require_supported_system

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.embedded import EmbeddedBroker


def pytest_configure(config: pytest.Config) -> None:
    """Register the ``streambus`` marker."""
    config.addinivalue_line(
        "markers", "streambus(**settings): give this test a StreamBus broker with these settings"
    )


@pytest.fixture
def streambus_broker(request: pytest.FixtureRequest) -> Iterator[EmbeddedBroker]:
    """A running, empty broker; clients connect to ``streambus_broker.address``."""
    yield from _broker_for(request, "_streambus_shared", kafka=False)


@pytest.fixture
def streambus_kafka(request: pytest.FixtureRequest) -> Iterator[str]:
    """The address of an empty broker for Kafka's clients; topics are created on first use."""
    for broker in _broker_for(request, "_streambus_shared_kafka", kafka=True):
        assert broker.kafka_address is not None
        yield broker.kafka_address


@pytest.fixture(scope="session")
def _streambus_shared() -> Iterator[EmbeddedBroker]:
    from streambus_broker.embedded import EmbeddedBroker

    with EmbeddedBroker() as broker:
        yield broker


@pytest.fixture(scope="session")
def _streambus_shared_kafka() -> Iterator[EmbeddedBroker]:
    from streambus_broker.embedded import EmbeddedBroker

    with EmbeddedBroker(kafka=True) as broker:
        yield broker


def _broker_for(
    request: pytest.FixtureRequest, shared: str, *, kafka: bool
) -> Iterator[EmbeddedBroker]:
    """Provide the shared broker, or a dedicated broker if the test's marker has settings."""
    try:
        require_supported_system()
    except UnsupportedSystemError as exc:
        raise pytest.fail.Exception(str(exc), pytrace=False) from None
    marker = request.node.get_closest_marker("streambus")
    if marker is not None:
        from streambus_broker.embedded import EmbeddedBroker

        with EmbeddedBroker(kafka=kafka, **marker.kwargs) as own:
            yield own
        return
    broker: EmbeddedBroker = request.getfixturevalue(shared)
    broker.start()  # if it was stopped
    yield broker
    if broker.broker is not None and broker.broker.node.state.has_only_topics:
        broker.clear()
    else:
        broker.stop()
