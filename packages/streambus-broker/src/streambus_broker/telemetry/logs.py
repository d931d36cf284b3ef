"""JSON logs: one line per event with time, level, component, operation and error category."""

from __future__ import annotations

import json
import logging
import sys
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, TextIO

from streambus_broker.errors import ConfigError, SettingError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from streambus_broker.config.broker import BrokerConfig

LEVEL_NUMBERS = {"debug": 10, "info": 20, "warning": 30, "error": 40}
_SPARSE_PER_TICK = 10


class Logger:
    """The log of one component.

    Args:
        component: Its name, as in the ``log_levels`` setting.
        sink: Where events go.
        level: The least severe level that is logged.
    """

    def __init__(self, component: str, sink: LogSink, level: str) -> None:
        self._component = component
        self._sink = sink
        self._level = LEVEL_NUMBERS[level]

    def debug(self, operation: str, event: str, **fields: Any) -> None:
        """Log a detail for debugging."""
        self._log("debug", operation, event, fields)

    def info(self, operation: str, event: str, **fields: Any) -> None:
        """Log an event for operators; use ``sparse=True`` if untrusted clients can provoke it."""
        self._log("info", operation, event, fields)

    def warning(self, operation: str, event: str, **fields: Any) -> None:
        """Log a condition that will become a problem."""
        self._log("warning", operation, event, fields)

    def error(self, operation: str, event: str, *, category: str, **fields: Any) -> None:
        """Log a failure with its category.

        The category is ``storage``, ``network``, ``cluster``, ``config`` or ``internal``. It is
        optional at lower log levels.
        """
        self._log("error", operation, event, {"category": category, **fields})

    def _log(self, level: str, operation: str, event: str, fields: dict[str, Any]) -> None:
        if LEVEL_NUMBERS[level] >= self._level:
            sparse = fields.pop("sparse", False)
            if "category" in fields:
                fields = {"error_category": fields.pop("category"), **fields}
            self._sink.take(level, self._component, operation, event, fields, sparse=sparse)


class LogSink:
    """Writes the events of all components to one stream.

    Args:
        stream: The output stream.
        clock_ms: The wall clock.

    Attributes:
        dropped: Events lost to rate limiting or to write errors.
    """

    def __init__(self, stream: TextIO | None, clock_ms: Callable[[], int]) -> None:
        self.dropped = 0
        self._stream = stream
        self._clock_ms = clock_ms
        self._sparse_left = _SPARSE_PER_TICK

    def logger(self, component: str, levels: Mapping[str, str]) -> Logger:
        """Make the logger of a component."""
        return Logger(component, self, levels[component])

    def take(
        self,
        level: str,
        component: str,
        operation: str,
        event: str,
        facts: dict[str, Any],
        *,
        sparse: bool,
    ) -> None:
        """Write an event."""
        if self._stream is None:
            return
        if sparse:
            if not self._sparse_left:
                self.dropped += 1
                return
            self._sparse_left -= 1
        line = {
            "timestamp": _iso(self._clock_ms()),
            "level": level,
            "component": component,
            "operation": operation,
            "event": event,
            **facts,
        }
        try:
            self._stream.write(json.dumps(line, default=repr) + "\n")
            self._stream.flush()
        except OSError, ValueError:  # the reader is gone: logging must not stop the broker
            self.dropped += 1

    def tick(self) -> None:
        """Reset the rate limit of ``sparse`` events; call once a second."""
        self._sparse_left = _SPARSE_PER_TICK


class LibraryLogHandler(logging.Handler):
    """Forwards library warnings and errors from `logging` to the broker's log.

    Args:
        logger: The destination of the messages. They are rate-limited, because untrusted clients
            can trigger some of them.
    """

    def __init__(self, logger: Logger) -> None:
        super().__init__(logging.WARNING)
        self._logger = logger

    def emit(self, record: logging.LogRecord) -> None:
        """Write one message."""
        fields: dict[str, Any] = {"logger": record.name, "sparse": True}
        if record.exc_info:
            fields["error"] = record.exc_info[1]
        if record.levelno >= logging.ERROR:
            self._logger.error("library", record.getMessage(), category="internal", **fields)
        else:
            self._logger.warning("library", record.getMessage(), **fields)


def _iso(time_ms: int) -> str:
    timestamp = datetime.fromtimestamp(time_ms / 1000, UTC)
    return timestamp.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def open_log(config: BrokerConfig) -> TextIO:
    """Open the stream that log lines go to: the file of ``log_file``, or standard error.

    Raises:
        ConfigError: The file cannot be opened.
    """
    if not config.log_file:
        return sys.stderr
    from streambus_broker.telemetry.rotation import RotatingLog  # optional, and takes 40 ms

    try:
        stream: TextIO = RotatingLog(  # type: ignore[assignment]  # it has all that is used of one
            config.log_file, config.log_file_bytes_max, config.log_files_max
        )
    except OSError as error:
        remedy = "name a file in a directory that exists and that the broker may write to"
        problem = f"cannot be opened: {error.strerror}"
        raise ConfigError([SettingError("log_file", config.log_file, problem, remedy)]) from error
    return stream
