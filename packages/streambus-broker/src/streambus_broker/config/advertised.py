"""Validation of advertised addresses."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.config.addresses import OFF, is_wildcard_address, split_address
from streambus_broker.errors import ConfigError, SettingError

if TYPE_CHECKING:
    from streambus_broker.config.broker import BrokerConfig


def check_advertised(config: BrokerConfig) -> None:
    """Refuse to advertise a wildcard such as ``0.0.0.0``: clients would connect to themselves.

    Raises:
        ConfigError: `listen` or `kafka_listen` is a wildcard address, and no advertised address is
            set.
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
    if problems:
        raise ConfigError(problems)
