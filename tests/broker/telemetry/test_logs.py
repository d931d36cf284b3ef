"""The broker's log is all JSON, including messages from libraries."""

from __future__ import annotations

import io
import json
import logging

from streambus_broker.telemetry.logs import LibraryLogHandler, LogSink


def test_warnings_of_libraries_are_lines_of_the_brokers_log() -> None:
    stream = io.StringIO()
    handler = LibraryLogHandler(LogSink(stream, lambda: 0).logger("broker", {"broker": "info"}))
    library = logging.getLogger("streambus_storage.some_part")
    library.addHandler(handler)
    try:
        library.info("not worth a line")
        library.warning("flush of %s is late", "data")
        try:
            raise OSError("disk gone")
        except OSError:
            library.exception("compaction failed")
    finally:
        library.removeHandler(handler)
    warning, error = (json.loads(line) for line in stream.getvalue().splitlines())
    assert (warning["level"], warning["event"]) == ("warning", "flush of data is late")
    assert (error["level"], error["error"]) == ("error", "OSError('disk gone')")
    assert error["logger"] == "streambus_storage.some_part"
