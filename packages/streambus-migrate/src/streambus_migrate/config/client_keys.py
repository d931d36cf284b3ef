"""The settings that Kafka's producers and consumers share, as StreamBus keyword arguments.

Source: org.apache.kafka.clients.CommonClientConfigs, Kafka 3.9.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_migrate.config.rules import Rows, Target, maps_to, not_needed, not_supported
from streambus_migrate.config.security_keys import client_security
from streambus_migrate.config.values import (
    InvalidValueError,
    NoCounterpartError,
    endpoint,
    integer,
    items,
    text,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

SECURITY_NOT_CONVERTED = "TLS and SASL are not carried over: set addresses and `security` by hand"
FRAME_BYTES_MAX = 16 * 1024 * 1024
"""The frame size that brokers of every release accept."""
CLIENT_METRICS = "clients keep no metrics of their own; the broker's /metrics has the rates"

CLIENT_TARGETS = {
    "brokers": Target(str),
    "client_id": Target(str, default="streambus"),
    "connect_timeout_ms": Target(int, minimum=1, default=10_000),
    "request_timeout_ms": Target(int, minimum=1, default=30_000),
    "retry_backoff_ms": Target(int, minimum=1, default=50),
    "retry_backoff_ms_max": Target(int, minimum=1, default=1_000),
    "metadata_age_ms_max": Target(int, minimum=1, default=300_000),
}


def servers(value: str) -> str:
    """Convert ``bootstrap.servers``: drop listener names, keep the order."""
    addresses = [endpoint(part) for part in items(value)]
    if any(name.upper().startswith(("SSL", "SASL")) for name, _, _ in addresses):
        raise NoCounterpartError(SECURITY_NOT_CONVERTED)
    if not addresses or not all(host and port for _, host, port in addresses):
        raise InvalidValueError("is not HOST:PORT,…")
    return ",".join(f"{host}:{port}" for _, host, port in addresses)


def unsafe_settings(values: Mapping[str, str]) -> dict[str, str]:
    """List settings to omit, so that a TLS or SASL client does not fall back to plaintext.

    Args:
        values: All Kafka settings in the file, by key.

    Returns:
        The reason for omitting each setting; empty if the client uses neither TLS nor SASL.
    """
    protected = values.get("security.protocol", "").upper() not in ("", "PLAINTEXT")
    return {"brokers": SECURITY_NOT_CONVERTED} if protected else {}


def common_client_rules() -> Rows:
    """Rules that apply to producers and consumers alike."""
    brokers = "replace with the StreamBus brokers' addresses at cutover"
    yield from maps_to("bootstrap.servers", "brokers", servers, brokers)
    yield from maps_to("client.id", "client_id", text)
    yield from maps_to("request.timeout.ms", "request_timeout_ms", integer)
    yield from maps_to("retry.backoff.ms", "retry_backoff_ms", integer)
    yield from maps_to("retry.backoff.max.ms", "retry_backoff_ms_max", integer)
    yield from maps_to("metadata.max.age.ms", "metadata_age_ms_max", integer)
    yield from maps_to("socket.connection.setup.timeout.ms", "connect_timeout_ms", integer)
    yield from not_needed(
        "reconnects use the same backoff as other retries: retry_backoff_ms",
        "reconnect.backoff.ms reconnect.backoff.max.ms",
    )
    yield from not_needed(
        "the connection timeout is fixed: connect_timeout_ms limits each attempt",
        "socket.connection.setup.timeout.max.ms",
    )
    yield from not_needed("every address that a name resolves to is tried", "client.dns.lookup")
    yield from not_needed(
        "the operating system sizes socket buffers", "send.buffer.bytes receive.buffer.bytes"
    )
    yield from not_needed(
        "the broker closes idle connections (idle_timeout_ms), and clients reconnect",
        "connections.max.idle.ms",
    )
    yield from not_needed(
        CLIENT_METRICS,
        """metrics.sample.window.ms metrics.num.samples metrics.recording.level
        enable.metrics.push auto.include.jmx.reporter""",
    )
    yield from not_supported(CLIENT_METRICS, "metric.reporters", harmless=[""])
    yield from not_supported(
        "there are no interceptors; wrap the call in your program", "interceptor.classes", [""]
    )
    yield from not_needed(
        "clients always bootstrap again when no known broker is reachable",
        "metadata.recovery.strategy metadata.recovery.rebootstrap.trigger.ms",
    )
    yield from client_security()
