"""Selects span exporters by the standard ``OTEL_*`` variables, without importing the slow SDK."""

from __future__ import annotations

import importlib.util
from importlib.metadata import EntryPoint, entry_points
from typing import TYPE_CHECKING

from streambus_broker.errors import ConfigError, SettingError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

_EXPORTER = "OTEL_TRACES_EXPORTER"
_PROTOCOLS = ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL")
_DEFAULT = "otlp_proto_http"
_OTLP_EXPORTERS = {
    "http/protobuf": _DEFAULT,
    "grpc": "otlp_proto_grpc",
    "http/json": "otlp_json_http",
}


def exporter_names(environment: Mapping[str, str]) -> list[str]:
    """Return the entry point names of the selected exporters; none if tracing is disabled.

    As OpenTelemetry specifies, values ignore case, and an empty variable counts as unset.
    """

    def read(variable: str) -> str:
        return environment.get(variable, "").strip().lower()

    def otlp() -> str:
        variable = next(filter(read, _PROTOCOLS), _PROTOCOLS[0])
        protocol = read(variable) or "http/protobuf"
        return _OTLP_EXPORTERS.get(protocol, f"otlp_{protocol}")

    names = read(_EXPORTER).replace(",", " ").split() or ["otlp"]
    if read("OTEL_SDK_DISABLED") == "true" or "none" in names:
        return []
    return list(dict.fromkeys(otlp() if name == "otlp" else name for name in names))


def find_exporters(environment: Mapping[str, str], warn: Callable[[str], None]) -> list[EntryPoint]:
    """Return the selected exporters, not yet imported.

    As OpenTelemetry specifies, an unsupported value is ignored with a warning. If no exporter
    remains, the default applies.

    Raises:
        ConfigError: The SDK is not installed, or the default exporter is needed and missing.
    """
    names = exporter_names(environment)
    if not names:
        return []
    installed = entry_points(group="opentelemetry_traces_exporter")
    usable = [name for name in names if name in installed.names] or [_DEFAULT]
    if usable[0] not in installed.names or not importlib.util.find_spec("opentelemetry.sdk"):
        problem = "needs packages that are not installed"
        remedy = (
            "pip install 'opentelemetry-exporter-otlp-proto-grpc>=1.27,<2'"
            " 'opentelemetry-exporter-otlp-proto-http>=1.27,<2' 'opentelemetry-sdk>=1.27,<2',"
            ' or tracing = "off"'
        )
        raise ConfigError([SettingError("tracing", "otlp", problem, remedy)])
    for name in names:
        if name not in usable:
            warn(f"OTEL_* selects {name}, which is not installed; using {', '.join(usable)}")
    return [installed[name] for name in usable]
