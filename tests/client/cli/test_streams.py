"""A full, closed or missing standard stream causes a one-line error and an exit code."""

from __future__ import annotations

import logging
import os
import shlex
import subprocess
import sys
from collections.abc import Callable

import pytest

from tests.support.command_line import TIMEOUT_S, streambus

NewTopic = Callable[..., str]


def shell(line: str, address: str) -> subprocess.CompletedProcess[str]:
    """Run a line of a shell in which ``streambus`` is the command."""
    program = f"{shlex.quote(sys.executable)} -W error -m streambus_client"
    return subprocess.run(
        ["bash", "-c", line.replace("streambus", program)],
        env={**os.environ, "STREAMBUS_BROKERS": address},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )


@pytest.mark.parametrize(
    ("line", "code", "said"),
    [
        ("streambus consume {topic} -e > /dev/full", 1, "standard output: No space left on device"),
        ("streambus --help > /dev/full", 1, "standard output: No space left on device"),
        ("streambus consume {topic} -e >&-", 1, "standard output is closed"),
        ("streambus produce {topic} <&-", 1, "standard input is closed"),
        ("streambus schema check s - --type avro <&-", 1, "standard input is closed"),
        ("streambus topic create {topic}-new <&- >&- 2>&-", 0, ""),
    ],
)
def test_unusable_standard_stream(
    line: str, code: int, said: str, address: str, new_topic: NewTopic
) -> None:
    topic = new_topic()
    streambus("produce", topic, address=address, data=b"there\n" * 10)
    done = shell(line.format(topic=topic), address)
    expected = f"streambus: {said.format(topic=topic)}\n" if said else ""
    assert (done.returncode, done.stderr, done.stdout) == (code, expected, "")


def test_client_log_is_printed_once_in_cli_format(
    address: str, capsys: pytest.CaptureFixture[str]
) -> None:
    for _ in range(2):
        assert streambus("topic", "list", address=address).returncode == 0
    logging.getLogger("streambus_client").warning("topic %r was made again", "orders")
    assert capsys.readouterr().err == "streambus: topic 'orders' was made again\n"
