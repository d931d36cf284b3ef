"""Pytest fixtures for users' own tests: ``def test_x(streambus_broker): ...``.

Rules:
    1. All fixtures of one test refer to one broker, with native, Kafka and HTTP listeners.
    2. That is the session's broker if the test depends on ``streambus_session``. Otherwise it is an
       empty broker, on the same ports in every test.
    3. Deleting its topics empties a broker in milliseconds. It is replaced if a test has created
       anything else, such as groups or schemas, or needs other settings.
    4. Clients outlive a replacement. The new broker has the same cluster id, and accepts their
       producer ids. They look their schemas up again.

Registered under ``pytest11``; nothing of the broker is imported until a test asks for it.
"""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker.errors import UnsupportedSystemError
from streambus_broker.network.reservation import CAN_RESERVE, PORT_SETTINGS, reserve_address
from streambus_broker.system import require_supported_system

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.embedded import ClusterIdentity, EmbeddedBroker


def pytest_configure(config: pytest.Config) -> None:
    """Register the ``streambus`` marker."""
    config.addinivalue_line(
        "markers", "streambus(**settings): give this test a StreamBus broker with these settings"
    )


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Fail a test whose marker would have no effect."""
    uses_session = "streambus_session" in getattr(item, "fixturenames", ())
    if uses_session and item.get_closest_marker("streambus") is not None:
        problem = "the streambus marker cannot change streambus_session, which all tests share"
        pytest.fail(problem, pytrace=False)


@pytest.fixture
def streambus_broker(request: pytest.FixtureRequest) -> Iterator[EmbeddedBroker]:
    """An empty broker, with ``address``, ``kafka_address``, ``registry_url`` and ``records()``."""
    with _broker_for(request, kafka="streambus_kafka" in request.fixturenames) as broker:
        yield broker


@pytest.fixture
def streambus_kafka(request: pytest.FixtureRequest) -> Iterator[str]:
    """The Kafka address of ``streambus_broker``, which then creates topics on first use."""
    with _broker_for(request, kafka=True) as broker:
        if broker.kafka_address is None:
            pytest.fail("the streambus marker disables the Kafka listener", pytrace=False)
        yield broker.kafka_address


@pytest.fixture(scope="session")
def streambus_session() -> Iterator[EmbeddedBroker]:
    """A broker that keeps its data for the whole session, and creates topics on first use."""
    with _reserved_listeners() as listeners, _new_broker(listeners, {"kafka": True}) as broker:
        yield broker


class _ReusedBroker:
    """The broker that successive tests use (rule 3)."""

    def __init__(self, listeners: dict[str, str]) -> None:
        self._listeners = listeners
        self._broker: EmbeddedBroker | None = None
        self._arguments: dict[str, Any] = {}
        self._is_in_use = False
        self._identity: ClusterIdentity | None = None

    @contextmanager
    def use(self, arguments: dict[str, Any], *, is_reusable: bool) -> Iterator[EmbeddedBroker]:
        """Provide the broker to a fixture; a test's first fixture starts and empties it."""
        if self._broker is not None and self._is_in_use:
            yield self._broker
            return
        if self._broker is None or arguments != self._arguments or not is_reusable:
            self.stop()
            self._broker, self._arguments = _new_broker(self._listeners, arguments), arguments
        broker = self._broker
        self._start(broker)
        self._is_in_use = True
        try:
            yield broker
        finally:
            self._is_in_use = False
        if is_reusable and broker.broker is not None and broker.broker.node.state.has_only_topics:
            broker.clear()
        else:
            broker.stop()

    def _start(self, broker: EmbeddedBroker) -> None:
        from streambus_broker.embedded import ClusterIdentity
        from streambus_client.runtime.schema_caches import forget_schemas

        broker._identity = self._identity = self._identity or ClusterIdentity()
        broker.start()
        forget_schemas()

    def stop(self) -> None:
        """Stop the broker, if it runs."""
        if self._broker is not None:
            self._broker.stop()


@pytest.fixture(scope="session")
def _streambus_reused() -> Iterator[_ReusedBroker]:
    with _reserved_listeners() as listeners:
        reused = _ReusedBroker(listeners)
        yield reused
        reused.stop()


@contextmanager
def _broker_for(request: pytest.FixtureRequest, *, kafka: bool) -> Iterator[EmbeddedBroker]:
    """Choose a test's broker (rule 2)."""
    marker = request.node.get_closest_marker("streambus")
    if "streambus_session" in request.fixturenames:
        yield request.getfixturevalue("streambus_session")
        return
    arguments = {"kafka": kafka, **(marker.kwargs if marker else {})}
    reused: _ReusedBroker = request.getfixturevalue("_streambus_reused")
    with reused.use(arguments, is_reusable=marker is None) as broker:
        yield broker


def _new_broker(listeners: dict[str, str], arguments: dict[str, Any]) -> EmbeddedBroker:
    try:
        require_supported_system()
    except UnsupportedSystemError as exc:
        raise pytest.fail.Exception(str(exc), pytrace=False) from None
    from streambus_broker.embedded import EmbeddedBroker

    if arguments.get("config") is not None:  # it defines its own listeners
        return EmbeddedBroker(**{key: arguments[key] for key in arguments.keys() - {"kafka"}})
    settings: dict[str, Any] = listeners | arguments
    return EmbeddedBroker(**settings)


@contextmanager
def _reserved_listeners() -> Iterator[dict[str, str]]:
    """Choose free ports, and keep other processes from getting them while the broker is stopped."""
    with ExitStack() as sockets:
        listeners = {each: reserve_address(sockets) for each in PORT_SETTINGS}
        if not CAN_RESERVE:
            sockets.close()
        yield listeners
