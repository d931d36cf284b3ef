"""One Kafka of each version for all tests; each test moves a topic of its own."""

from __future__ import annotations

import uuid
from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from tests.migrate.cluster import MigrationRunner
from tests.support.kafka import (
    OLD_VERSION,
    VERSION,
    KafkaBroker,
    KafkaMissingError,
    jars,
    kafka_tests_enabled,
)

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

_SETTINGS = """
auto.create.topics.enable=false
log.retention.hours=-1
log.cleaner.backoff.ms=500
log.cleaner.dedupe.buffer.size=4000000
"""


@pytest.fixture(scope="package", params=[VERSION, OLD_VERSION])
def version(request: pytest.FixtureRequest) -> str:
    if not kafka_tests_enabled():
        pytest.skip("hatch run kafka:test starts a Kafka")
    try:
        jars(request.param)
    except KafkaMissingError as missing:
        pytest.skip(str(missing))
    return str(request.param)


@pytest.fixture(scope="package")
def kafka(version: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[KafkaBroker]:
    with KafkaBroker(tmp_path_factory.mktemp("kafka"), _SETTINGS, version) as broker:
        yield broker


@pytest.fixture
def target() -> Iterator[EmbeddedBroker]:
    with EmbeddedBroker(kafka=True) as broker:
        yield broker


@pytest.fixture
def topic() -> str:
    return f"t{uuid.uuid4().hex[:8]}"


@pytest.fixture
def move(tmp_path: Path, kafka: KafkaBroker, target: EmbeddedBroker, topic: str) -> MigrationRunner:
    return MigrationRunner(tmp_path, kafka.address, target.address, "--topic", f"{topic}*")
