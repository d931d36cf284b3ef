"""The log file is rotated when it has grown; no line is lost or divided on the way."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import pytest

from streambus_broker import BrokerConfig
from streambus_broker.errors import ConfigError
from streambus_broker.telemetry.logs import LogSink, open_log

if TYPE_CHECKING:
    from pathlib import Path


def test_log_file_is_rotated_by_size(tmp_path: Path) -> None:
    path = tmp_path / "broker.log"
    config = BrokerConfig(log_file=str(path), log_file_bytes_max=2_000, log_files_max=3)
    with open_log(config) as stream:
        log = LogSink(stream, lambda: 0).logger("broker", {"broker": "info"})
        for number in range(60):
            log.info("test", "an event", number=number)
    files = [path, *(tmp_path / f"broker.log.{number}" for number in (1, 2, 3))]
    assert sorted(tmp_path.iterdir()) == sorted(files)
    assert all(file.stat().st_size <= 2_000 for file in files)
    lines = [line for file in reversed(files) for line in file.read_text().splitlines()]
    numbers = [json.loads(line)["number"] for line in lines]
    assert numbers == list(range(60))[-len(numbers) :]
    assert len(numbers) > 30


def test_unwritable_log_file_is_refused_with_a_remedy(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"log_file .* cannot be opened: No such file .*; name"):
        open_log(BrokerConfig(log_file=str(tmp_path / "missing" / "broker.log")))
