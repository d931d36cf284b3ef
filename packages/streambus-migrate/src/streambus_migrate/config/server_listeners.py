"""Converts the client listener's address, unless that would expose a protected listener.

A Kafka listener has a name and a security protocol. The protocol follows from the name, or from
``listener.security.protocol.map``. TLS, SASL and ACLs are not carried over. The ``listen`` and
``advertise`` settings are therefore omitted for a listener that uses any of them. The broker then
listens only on loopback until an operator configures an address.

Source: KafkaConfig.effectiveListenerSecurityProtocolMap of Kafka 3.9.
"""

from __future__ import annotations

import ipaddress
from typing import TYPE_CHECKING

from streambus_migrate.config.values import (
    InvalidValueError,
    NoCounterpartError,
    endpoint,
    items,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

ALL_ADDRESSES = "0.0.0.0"  # noqa: S104 - what an empty host means in Kafka
PLAIN = "PLAINTEXT"
PROTOCOLS = {name: name for name in (PLAIN, "SSL", "SASL_PLAINTEXT", "SASL_SSL")}
SETTINGS = ("listen", "advertise")

SECURITY_NOT_CONVERTED = (
    "TLS and SASL are not carried over, and no plaintext listener replaces them: see `streambus "
    "security init`"
)
UNKNOWN_PROTOCOL = (
    "listener.security.protocol.map has no protocol for this listener; if it is plaintext, set "
    "the address by hand"
)
ACLS_NOT_CONVERTED = (
    "ACLs are not carried over, and no unprotected listener is configured: see `streambus "
    "security init` and `streambus migrate acls`"
)


def listen(value: str) -> str:
    """Convert ``listeners`` to the address of the single listener that serves clients."""
    return _client_address(
        value,
        "the broker has one listener for each protocol: set listen for StreamBus's"
        " clients and kafka_listen for Kafka's",
    )


def advertise(value: str) -> str:
    """Convert ``advertised.listeners`` to the advertised address of the client listener."""
    address = _client_address(
        value, "a broker has one address for each protocol: set advertise and kafka_advertise"
    )
    if is_wildcard(address):
        raise NoCounterpartError(
            "it names no host, and StreamBus does not look up the machine's name as Kafka does:"
            " set advertise to the HOST:PORT at which clients reach this broker"
        )
    return address


def is_wildcard(address: str) -> bool:
    """Whether ``HOST:PORT`` stands for all of a machine's addresses."""
    host = _ip_address(address)
    return host is not None and host.is_unspecified


def is_loopback(address: str) -> bool:
    """Whether only the same machine can reach ``HOST:PORT``."""
    host = _ip_address(address)
    return address.startswith("localhost:") if host is None else host.is_loopback


def _ip_address(address: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(address.rpartition(":")[0].strip("[]"))
    except ValueError:
        return None


def is_plaintext_map(value: str) -> bool:
    """Whether every listener maps to plaintext, or to the protocol that its name implies.

    Args:
        value: The value of ``listener.security.protocol.map``, in any case.
    """
    return all(protocol in (PLAIN, name) for name, protocol in _protocols(value).items())


def unsafe_settings(values: Mapping[str, str]) -> dict[str, str]:
    """List the settings to omit, because they would expose a listener that Kafka protected.

    Args:
        values: All Kafka settings in the file, by key.

    Returns:
        The reason for omitting each setting; empty if the listener was not protected.
    """
    reason = _protection(values)
    return dict.fromkeys(SETTINGS, reason) if reason else {}


def _protection(values: Mapping[str, str]) -> str:
    protocols = {**PROTOCOLS, **_protocols(values.get("listener.security.protocol.map", ""))}
    used = [values.get("security.inter.broker.protocol", PLAIN).upper() or PLAIN]
    for key in ("listeners", "advertised.listeners"):
        for item in items(values.get(key, "")):
            name = item.partition("://")[0].upper() if "://" in item else PLAIN
            used.append(protocols.get(name, PLAIN if _is_controller(name) else ""))
    if any(protocol not in (PLAIN, "") for protocol in used):
        return SECURITY_NOT_CONVERTED
    if "" in used:
        return UNKNOWN_PROTOCOL
    return ACLS_NOT_CONVERTED if values.get("authorizer.class.name") else ""


def _protocols(value: str) -> dict[str, str]:
    """Read ``NAME:PROTOCOL,…``; an entry without a protocol counts as protected."""
    pairs = (item.upper().partition(":") for item in items(value))
    return {name.strip(): protocol.strip() or "?" for name, _, protocol in pairs}


def _is_controller(name: str) -> bool:
    return "CONTROLLER" in name.upper()


def _client_address(value: str, too_many_message: str) -> str:
    """Find the one listener that serves clients."""
    addresses = [endpoint(item) for item in items(value)]
    if not addresses:
        raise InvalidValueError("names no listener")
    clients = [part for part in addresses if not _is_controller(part[0])]
    if not clients:
        raise NoCounterpartError(
            "there is no separate controller process; brokers act as controllers"
        )
    if len(clients) > 1:
        raise NoCounterpartError(too_many_message)
    _, host, port = clients[0]
    return f"{host or ALL_ADDRESSES}:{port}"
