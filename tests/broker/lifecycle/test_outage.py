"""A broker logs when it loses contact with its cluster, but not every election."""

from __future__ import annotations

import io
import json

from streambus_broker.liveness.outage import WAIT_S_MAX, OutageLogger
from streambus_broker.telemetry.logs import LogSink


def test_outage_logs_one_error_and_its_recovery() -> None:
    stream = io.StringIO()
    logger = LogSink(stream, lambda: 0).logger("cluster", {"cluster": "info"})
    now_s, problem = 100.0, ""
    outage = OutageLogger(lambda: problem or None, logger, lambda: now_s)

    def wait(seconds: float) -> None:
        nonlocal now_s
        for _ in range(int(seconds)):
            now_s += 1
            outage.check()

    problem = "an election"
    wait(WAIT_S_MAX - 1)
    problem = ""
    wait(3)
    assert not stream.getvalue()
    problem = "no majority of the voters can be reached"
    wait(60)
    problem = ""
    wait(60)
    error, over = (json.loads(line) for line in stream.getvalue().splitlines())
    assert error["level"] == "error"
    assert problem in error["event"]
    assert "no majority" in error["event"]
    assert (over["level"], over["after_s"]) == ("info", 60.0)
