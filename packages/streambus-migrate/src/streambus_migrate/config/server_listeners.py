"""Converts listeners, unless that would expose a protected listener.

The inter-broker listener becomes ``listen``, and the others keep their names in ``listeners``.

A Kafka listener has a name and a security protocol. The protocol follows from the name, or from
``listener.security.protocol.map``. TLS, SASL and ACLs are not carried over. All addresses are
therefore omitted if a listener uses any of them. The broker then listens only on loopback until an
operator configures an address.

Source: KafkaConfig.effectiveListenerSecurityProtocolMap of Kafka 3.9.
"""

from __future__ import annotations

import ipaddress
from functools import partial
from typing import TYPE_CHECKING

from streambus_migrate.config.rules import Rows, maps_to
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
SETTINGS = ("listen", "advertise", "listeners", "advertised_listeners")
_RESERVED_NAMES = {"DEFAULT": "default-listener", "KAFKA": "kafka-listener"}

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


def listener_rows(values: Mapping[str, str]) -> Rows:
    """The rules for ``listeners`` and ``advertised.listeners``, given all of a file's settings."""
    names = _client_names(values, "listeners") or _client_names(values, "advertised.listeners")
    chosen = values.get("inter.broker.listener.name", "").upper() or PLAIN
    main = chosen if chosen in names else min(names, default=PLAIN)
    note = "for native and Kafka clients; no controller listener is needed"
    for key, single, several in (
        ("listeners", "listen", "listeners"),
        ("advertised.listeners", "advertise", "advertised_listeners"),
    ):
        own = _client_names(values, key)
        others = [name for name in own if name != main]
        if main in own or not others:
            yield from maps_to(key, single, partial(_address, key, main), note)
        if others:
            yield from maps_to(key, several, partial(_named_addresses, key, others))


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
            name = _name(item)
            used.append(protocols.get(name, PLAIN if _is_controller(values, name) else ""))
    if any(protocol not in (PLAIN, "") for protocol in used):
        return SECURITY_NOT_CONVERTED
    if "" in used:
        return UNKNOWN_PROTOCOL
    return ACLS_NOT_CONVERTED if values.get("authorizer.class.name") else ""


def _protocols(value: str) -> dict[str, str]:
    """Read ``NAME:PROTOCOL,…``; an entry without a protocol counts as protected."""
    pairs = (item.upper().partition(":") for item in items(value))
    return {name.strip(): protocol.strip() or "?" for name, _, protocol in pairs}


def _name(item: str) -> str:
    return item.partition("://")[0].upper() if "://" in item else PLAIN


def _is_controller(values: Mapping[str, str], name: str) -> bool:
    keys = ("controller.listener.names", "control.plane.listener.name")
    return "CONTROLLER" in name or any(name in items(values.get(key, "").upper()) for key in keys)


def _client_names(values: Mapping[str, str], key: str) -> list[str]:
    names = map(_name, items(values.get(key, "")))
    return [name for name in names if not _is_controller(values, name)]


def _named_addresses(key: str, names: list[str], value: str) -> str:
    return ",".join(
        f"{_RESERVED_NAMES.get(name, name.lower())}://{_address(key, name, value)}"
        for name in names
    )


def _address(key: str, name: str, value: str) -> str:
    """Find one listener's ``HOST:PORT`` in the value of ``key``."""
    endpoints = {_name(item): endpoint(item) for item in items(value)}
    if not endpoints:
        raise InvalidValueError("names no listener")
    if len(endpoints) < len(items(value)):
        raise InvalidValueError("names a listener twice")
    if name not in endpoints:
        raise NoCounterpartError(
            "there is no separate controller process; brokers act as controllers"
        )
    _, host, port = endpoints[name]
    address = f"{host or ALL_ADDRESSES}:{port}"
    if port and [each[1:] for each in endpoints.values()].count((host, port)) > 1:
        raise NoCounterpartError("each listener needs an address of its own")
    if key != "listeners" and is_wildcard(address):
        raise NoCounterpartError(
            "it names no host, and StreamBus does not look up the machine's name as Kafka does:"
            " advertise the HOST:PORT at which clients reach this broker"
        )
    return address
