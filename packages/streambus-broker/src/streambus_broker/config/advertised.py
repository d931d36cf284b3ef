"""Resolves and validates the advertised addresses. Pure."""

from __future__ import annotations

from ipaddress import ip_address
from typing import TYPE_CHECKING

from streambus_broker.config.addresses import OFF, is_wildcard_address, split_address
from streambus_broker.config.listeners import DEFAULT
from streambus_broker.errors import ConfigError, SettingError

if TYPE_CHECKING:
    from streambus_broker.config.broker import BrokerConfig


def resolve_advertised(config: BrokerConfig, bound: dict[str, str]) -> dict[str, tuple[str, int]]:
    """Return each listener's advertised host and port, given the addresses as bound."""
    resolved = {}
    for name, address in config.advertised_addresses().items():
        host, port = split_address(address)
        resolved[name] = host, port or split_address(bound[name])[1]
    return resolved


def is_certified(host: str, names: list[str]) -> bool:
    """Whether a certificate with these alternative names is valid for a host."""
    return not {_canonical(host), f"*.{host.lower().partition('.')[2]}"}.isdisjoint(
        map(_canonical, names)
    )


def _canonical(host: str) -> str:
    try:
        return str(ip_address(host))
    except ValueError:
        return host.lower()


def check_advertised(config: BrokerConfig) -> None:
    """Refuse to advertise a wildcard such as ``0.0.0.0``: clients would connect to themselves.

    Raises:
        ConfigError: A listener has a wildcard address, and no advertised address is set.
    """
    advertised = {
        "advertise": config.advertise or config.listen,
        "kafka_advertise": config.kafka_advertise or config.kafka_listen or OFF,
    }
    problems = [
        SettingError(
            key,
            address,
            "is not an address that clients can connect to",
            f"set it (--{key.replace('_', '-')}) to the HOST:PORT at which clients reach this "
            "broker",
        )
        for key, address in advertised.items()
        if address != OFF and is_wildcard_address(split_address(address)[0])
    ]
    problems += [
        SettingError(
            "advertised_listeners",
            f"{name}://{address}",
            "is not an address that clients can connect to",
            f"set it (--advertised-listeners) to {name}://HOST:PORT, where the clients of that "
            "listener reach this broker",
        )
        for name, address in config.advertised_addresses().items()
        if name != DEFAULT and is_wildcard_address(split_address(address)[0])
    ]
    if problems:
        raise ConfigError(problems)
