"""Selects span exporters by the standard ``OTEL_*`` variables, without importing the slow SDK."""

from __future__ import annotations

import importlib.util
from importlib.metadata import EntryPoint, entry_points
from typing import TYPE_CHECKING

from streambus_broker.errors import ConfigError, SettingError

if TYPE_CHECKING:
    from collections.abc import Mapping

_EXPORTER = "OTEL_TRACES_EXPORTER"
_PROTOCOLS = ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL")
_OTLP_EXPORTERS = {
    "http/protobuf": "otlp_proto_http",
    "grpc": "otlp_proto_grpc",
    "http/json": "otlp_json_http",
}


def exporter_names(environment: Mapping[str, str]) -> list[str]:
    """Return the entry point names of the selected exporters; none if tracing is disabled.

    As OpenTelemetry specifies, values ignore case, and an empty variable counts as unset.

    Raises:
        ConfigError: The OTLP protocol is unknown.
    """

    def read(variable: str) -> str:
        return environment.get(variable, "").strip().lower()

    def otlp() -> str:
        variable = next(filter(read, _PROTOCOLS), _PROTOCOLS[0])
        protocol = read(variable) or "http/protobuf"
        if protocol not in _OTLP_EXPORTERS:
            remedy = f"use one of {', '.join(_OTLP_EXPORTERS)}"
            raise ConfigError([SettingError(variable, protocol, "is not an OTLP protocol", remedy)])
        return _OTLP_EXPORTERS[protocol]

    names = read(_EXPORTER).replace(",", " ").split() or ["otlp"]
    if read("OTEL_SDK_DISABLED") == "true" or "none" in names:
        return []
    return list(dict.fromkeys(otlp() if name == "otlp" else name for name in names))


def find_exporters(environment: Mapping[str, str]) -> list[EntryPoint]:
    """Return the selected exporters, not yet imported.

    Raises:
        ConfigError: The OTLP protocol is unknown, or an exporter is not installed.
    """
    names = exporter_names(environment)
    installed = entry_points(group="opentelemetry_traces_exporter")
    for name in names:
        if name in installed.names and importlib.util.find_spec("opentelemetry.sdk"):
            continue
        if name in _OTLP_EXPORTERS.values():
            problem = "needs packages that are not installed"
            package = f"opentelemetry-exporter-{name.replace('_', '-')}"
            remedy = f'pip install {package}, or tracing = "off"'
            raise ConfigError([SettingError("tracing", "otlp", problem, remedy)])
        remedy = f"use one of {', '.join(sorted({'none', 'otlp', *installed.names}))}"
        raise ConfigError([SettingError(_EXPORTER, name, "is not an installed exporter", remedy)])
    return [installed[name] for name in names]
