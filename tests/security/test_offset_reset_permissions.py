"""A reset of a whole group skipped the topics that the caller may not see, and reported success."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client import Producer, TopicPartition
from tests.support.command_line import streambus

if TYPE_CHECKING:
    import pytest

    from tests.security.conftest import Target


def test_a_group_with_a_hidden_topic_is_reset_only_for_named_topics(
    target: Target, monkeypatch: pytest.MonkeyPatch
) -> None:
    def offsets() -> list[int | None]:
        return [each.offset for each in target.admin.describe_group("both").partitions]

    names = ("mine", "secret")
    with Producer(target.address, security=target.root) as producer:
        for name in names:
            producer.send(name, b"v")
    target.admin.reset_group("both", {TopicPartition(name, 0): 1 for name in names})
    target.grant("manage group:both", "read mine")
    monkeypatch.setenv("STREAMBUS_PROFILE", str(target.certificates.path / "user-bob"))
    command = ("group", "reset", "both", "--to", "start", "--yes")

    done = streambus(*command, address=target.address)
    assert done.returncode
    assert b"--topic" in done.stderr
    assert b"secret" not in done.stdout + done.stderr
    assert offsets() == [1, 1]

    for verb in ("describe", "offsets"):
        shown = streambus("group", verb, "both", address=target.address)
        assert b"left out" in shown.stderr
        assert b"secret" not in shown.stdout + shown.stderr

    assert streambus(*command, "--topic", "mine", address=target.address).returncode == 0
    assert offsets() == [0, 1]
