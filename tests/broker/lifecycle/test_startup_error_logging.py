"""Wrong settings were plain text on a stream that a collector parses as JSON lines."""

from __future__ import annotations

import json
import os
import subprocess
import sys

WRONG = [sys.executable, "-m", "streambus_client", "serve", "--node-id", "x", "--log-level", "loud"]


def test_a_collector_gets_a_json_line_for_each_wrong_setting() -> None:
    done = subprocess.run(WRONG, capture_output=True, check=False)
    lines = [json.loads(line) for line in done.stderr.splitlines()]
    assert done.returncode == 2
    assert [(line["level"], line["error_category"]) for line in lines] == [("error", "config")] * 2


def test_a_terminal_gets_plain_text() -> None:
    screen, terminal = os.openpty()
    with open(screen, "rb", buffering=0) as shown, open(terminal, "wb") as errors:
        subprocess.run(WRONG, stderr=errors, check=False)
        assert shown.readline().startswith(b"wrong configuration: ")
