"""Logs, metrics, health and traces. They are imported lazily to keep broker startup fast."""

from __future__ import annotations

import importlib.util
from typing import TYPE_CHECKING

from streambus_broker.errors import ConfigError, SettingError

if TYPE_CHECKING:
    from streambus_broker.telemetry.traces import Traces


def check_tracing() -> None:
    """Refuse at startup any tracing settings that would fail later.

    Raises:
        ConfigError: Tracing is on and its packages are not installed.
    """
    try:
        found = importlib.util.find_spec("opentelemetry.exporter.otlp.proto.http")
    except ModuleNotFoundError:
        found = None
    if found is None:
        problem = "needs packages that are not installed"
        remedy = (
            "pip install 'opentelemetry-exporter-otlp-proto-http>=1.27,<2'"
            " 'opentelemetry-sdk>=1.27,<2', or tracing = \"off\""
        )
        raise ConfigError([SettingError("tracing", "otlp", problem, remedy)])


def load_traces(node_id: int) -> Traces:
    """Import the tracing packages, which takes a while, and begin to export."""
    from streambus_broker.telemetry.traces import Traces

    return Traces(node_id)
