"""Faust, Quix Streams and FastStream, unchanged. Their pins conflict, so each has its own venv."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from streambus_protocol import BatchFlags, kafka
from streambus_protocol.kafka.messages.metadata import MetadataRequest
from streambus_protocol.kafka.messages.offset_fetch import OffsetFetchRequest
from tests.kafka.conftest import ON_REQUEST, Site, run
from tests.support.kafka_client import KafkaClient

pytestmark = ON_REQUEST
PROGRAMS = Path(__file__).with_name("frameworks")


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(stack, tmp_path, 1, "--retention-check-ms", "200", "--tail-cache-bytes", "0")


def install(site: Site, program: str, *requirements: str) -> tuple[str, ...]:
    """Install a framework, and return the command that runs its program."""
    uv, python = (sys.executable, "-m", "uv"), str(site.folder / "venv/bin/python")
    run(*uv, "venv", "--python", sys.executable, "venv", folder=site.folder)
    run(*uv, "pip", "install", "--python", python, *requirements, folder=site.folder)
    return python, str(PROGRAMS / program), site.kafka


def process(site: Site, command: tuple[str, ...], group: str, ready: str = "") -> None:
    """Run a program until it has processed and committed some new records.

    The records are written once the program has logged ``ready``.
    """

    def has_committed() -> bool:
        with KafkaClient(site.kafka) as client:
            offsets = dict(client.ask(OffsetFetchRequest(group, None), 7).topics)
        return [each.committed_offset for each in offsets.get("input", ())] == [len(site.fed)]

    program = site.start(*command)
    site.wait(lambda: ready in program.log.read_text(), "the start")
    for _ in range(4):
        for _ in range(5):
            site.feed()
        site.wait(lambda: len(site.output()) >= len(site.fed), "the output")
    site.wait(has_committed, "the commit")
    program.stop()


def check_recovery(site: Site, command: tuple[str, ...], ready: str = "") -> None:
    """The counts continue after the changelog was compacted while the program was down."""
    process(site, command, "count", ready)
    with KafkaClient(site.kafka) as client:
        topics = client.ask(MetadataRequest(None), 9).topics
        [changelog] = [topic.name for topic in topics if "changelog" in topic.name]
        site.admin.alter_topic(changelog, config={"max_compaction_lag_ms": "1"})

        def record_count() -> int:
            batches = kafka.iterate_record_batches(client.fetch(changelog).records)
            return sum(
                each.record_count for each, _ in batches if not each.flags & BatchFlags.CONTROL
            )

        site.wait(lambda: record_count() == 10, "one record for each digit")
    process(site, command, "count", ready)
    site.expect([f"{value[-1]}={int(value) // 10 + 1}" for value in site.fed])


def test_faust_recovers_its_table_from_a_compacted_changelog(site: Site) -> None:
    command = install(site, "faust_count.py", "faust-streaming==0.15.3", "aiokafka==0.14.*")
    # Faust resumes its input before it seeks, and may drop or repeat records that arrive between.
    check_recovery(site, (*command, "worker", "--without-web", "-l", "info"), "Worker ready")


def test_quix_streams_recovers_its_state_from_a_compacted_changelog(site: Site) -> None:
    command = install(site, "quix_count.py", "quixstreams==3.*")
    check_recovery(site, command)


@pytest.mark.parametrize("backend", ["kafka", "confluent"])
def test_faststream_resumes_at_its_committed_offset(site: Site, backend: str) -> None:
    command = install(site, "faststream_copy.py", f"faststream[{backend}]==0.*")
    for _ in range(2):
        process(site, (*command, backend), "copy")
    site.expect(site.fed)
