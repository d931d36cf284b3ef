"""StreamBus answers like Apache Kafka. ``STREAMBUS_TEST_SEEDS=100`` runs more sequences."""

from __future__ import annotations

import os

import pytest

from tests.kafka.conftest import ON_REQUEST, java
from tests.kafka.differential import systems
from tests.kafka.differential.allowed import allowance
from tests.kafka.differential.comparison import compare
from tests.kafka.differential.sequences import SUBJECTS, run

pytestmark = ON_REQUEST


@pytest.fixture(scope="module")
def both(tmp_path_factory):
    java()  # skips where there is no Kafka
    with (
        systems.apache_kafka(tmp_path_factory.mktemp("kafka")) as kafka,
        systems.streambus(tmp_path_factory.mktemp("streambus")) as streambus,
    ):
        yield kafka, streambus


@pytest.mark.parametrize("seed", range(int(os.environ.get("STREAMBUS_TEST_SEEDS", "10"))))
@pytest.mark.parametrize("subject", SUBJECTS)
def test_responses_differ_only_as_documented(both, subject: str, seed: int) -> None:
    for expected, actual in zip(*(run(system, subject, seed) for system in both), strict=True):
        print(expected)
        mismatches = [str(each) for each in compare(expected, actual) if not allowance(each)]
        assert not mismatches, "\n".join([str(expected), *mismatches])
