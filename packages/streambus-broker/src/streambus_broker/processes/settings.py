"""Derives each process's settings from those of the service. Pure."""

from __future__ import annotations

from itertools import combinations
from typing import TYPE_CHECKING, Any

from streambus_broker.config.addresses import (
    OFF,
    is_wildcard_address,
    join_address,
    parse_voters,
    split_address,
)
from streambus_broker.config.broker import BrokerConfig, DefaultString
from streambus_broker.config.listeners import parse_listeners
from streambus_broker.config.processes import FOLDER, OWNER_ID_MAX, process_node_id
from streambus_broker.config.table import settings_of
from streambus_broker.errors import ConfigError, SettingError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

BOUND = ("listen", "listeners", "kafka_listen")
_ADVERTISED = ("advertise", "advertised_listeners", "kafka_advertise")
_PORT_MAX = 65_535


def service_settings(config: BrokerConfig) -> dict[str, Any]:
    """The arguments that recreate a `BrokerConfig` in another process."""
    values = {key: getattr(config, key) for key in settings_of(BrokerConfig)}
    return {key: value for key, value in values.items() if not isinstance(value, DefaultString)}


def process_settings(config: BrokerConfig, index: int) -> dict[str, Any]:
    """The arguments of a process's `BrokerConfig`, except for those that process 0 supplies."""
    values = service_settings(config)
    values |= {"processes": "1", "http": OFF, "host_id": config.host_id or f"host-{config.node_id}"}
    if index:
        values |= {
            "node_id": process_node_id(config.node_id, index),
            "data_dir": f"{config.data_dir}/{FOLDER}/{index}",
            "link_profiles": config.link_profiles or f"{config.data_dir}/link-profiles",
            "voters": "",
            "token": "",
        }
        for key in (*BOUND, *_ADVERTISED):
            if shifted := addresses(config, key, index):
                values[key] = format_addresses(shifted)
    return values


def addresses(config: BrokerConfig, key: str, index: int = 0) -> dict[str, str]:
    """A process's addresses for one setting, by listener name; a single address has no name."""
    text = getattr(config, key)
    if text in ("", OFF):
        return {}
    named = parse_listeners(text) if key.endswith("listeners") else {"": text}
    split = {name: split_address(each) for name, each in named.items()}
    return {name: join_address(host, port and port + index) for name, (host, port) in split.items()}


def format_addresses(named: Mapping[str, str]) -> str:
    """Write the result of `addresses` as the value of a setting."""
    return ",".join(f"{name}://{each}" if name else each for name, each in named.items())


def check_count(config: BrokerConfig, count: int) -> None:
    """Check that there are node ids and ports for ``count`` processes.

    Raises:
        ConfigError: The node id or a port is too high, or two ranges of ports overlap.
    """
    if problems := list(_problems(config, count)):
        raise ConfigError(problems)


def _problems(config: BrokerConfig, count: int) -> Iterator[SettingError]:
    if config.node_id > OWNER_ID_MAX:
        problem = "is too high for a broker with several processes"
        yield SettingError("node_id", config.node_id, problem, f"use 1 to {OWNER_ID_MAX}")
    ranges = [
        (key, host, range(port, port + (1 if key == "http" else count)))
        for key in (*BOUND, "http", *_ADVERTISED)
        for host, port in map(split_address, addresses(config, key).values())
        if port
    ]
    remedy = f"{count} processes use {count} consecutive ports for each listener; choose another"
    for key, _, ports in ranges:
        if ports[-1] > _PORT_MAX:
            yield SettingError(key, getattr(config, key), f"needs port {ports[-1]}", remedy)
    bound = [each for each in ranges if each[0] not in _ADVERTISED]
    for (other, other_host, taken), (key, host, ports) in combinations(bound, 2):
        has_wildcard = is_wildcard_address(host) or is_wildcard_address(other_host)
        is_shared = host == other_host or (has_wildcard and (":" in host) == (":" in other_host))
        if is_shared and set(taken) & set(ports):
            problem = f"overlaps the ports {taken[0]} to {taken[-1]} of {other}"
            yield SettingError(key, getattr(config, key), problem, remedy)
    voters = parse_voters(config.voters) if config.voters else {}
    for node_id, (host, port) in voters.items():
        if node_id in (process_node_id(config.node_id, index) for index in range(1, count)):
            problem = f"names broker {node_id}, whose id belongs to a process of this host"
            yield SettingError("voters", config.voters, problem, "name each host's node_id")
        if node_id != config.node_id and any(host == e[1] and port in e[2] for e in ranges):
            problem = f"gives broker {node_id} the port {port}, which this host needs"
            yield SettingError("voters", config.voters, problem, remedy)
