"""Checks settings without starting a broker, so that a mistake cannot end a running service."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from streambus_broker.config.addresses import OFF, join_address, split_address
from streambus_broker.config.advertised import check_advertised
from streambus_broker.environment import wall_clock_ms
from streambus_broker.errors import ConfigError, SettingError
from streambus_broker.network.listener import bind
from streambus_broker.network.server import check_sasl
from streambus_broker.processes.cores import requested_count
from streambus_broker.processes.layout import Layout
from streambus_broker.processes.settings import BOUND, addresses, check_count
from streambus_broker.security.contexts import CredentialsError
from streambus_broker.security.loader import load_token_verifier, prepare_credentials
from streambus_broker.telemetry.exporters import find_exporters
from streambus_client.runtime.paths import is_dir

if TYPE_CHECKING:
    from streambus_broker.config.broker import BrokerConfig


def check_settings(config: BrokerConfig) -> None:
    """Run the checks of a start that bind no port and change no file.

    Raises:
        BrokerError: A broker would not start with these settings.
    """
    check_advertised(config)
    if (count := _process_count(config)) > 1:
        check_count(config, count)
    if config.log_file and not _is_writable(config.log_file):
        remedy = "name a file in a directory that exists and that the broker may write to"
        raise ConfigError([SettingError("log_file", config.log_file, "is not writable", remedy)])
    if config.tracing != OFF:
        find_exporters(os.environ, lambda _warning: None)
    load_token_verifier(config, wall_clock_ms)
    if not config.token:  # otherwise the start may fetch certificates
        _check_certificates(config)


def check_change(running: BrokerConfig, config: BrokerConfig) -> None:
    """Check the identity, directory and ports with which a running service would restart.

    Raises:
        BrokerError: The service would not start with ``config``.
    """
    directory = Path(os.path.realpath(config.data_dir))
    if directory != Path(os.path.realpath(running.data_dir)):
        nearest = next(filter(os.path.exists, (directory, *directory.parents)))
        if not (is_dir(nearest) and os.access(nearest, os.W_OK)):
            problem, remedy = "is not writable", "name a directory that the broker may write to"
            raise ConfigError([SettingError("data_dir", config.data_dir, problem, remedy)])
    elif config.node_id != running.node_id:
        problem, remedy = "is not that of the data directory", f"set it to {running.node_id}"
        raise ConfigError([SettingError("node_id", config.node_id, problem, remedy)])
    held = {port for _, _, port in _bound(running)}
    for key, host, port in _bound(config):
        may_be_held = port in held or 0 in held  # then only the host can be checked
        bind(join_address(host, 0 if may_be_held else port), key)[0].close()


def _process_count(config: BrokerConfig) -> int:
    return max(requested_count(config) or 1, max(Layout(config.data_dir).directories()) + 1)


def _bound(config: BrokerConfig) -> list[tuple[str, str, int]]:
    """The setting, host and port of every socket on which a service listens."""
    return [
        (key, *split_address(address))
        for key in (*BOUND, "http")
        for index in range(1 if key == "http" else _process_count(config))
        for address in addresses(config, key, index).values()
    ]


def _is_writable(path: str) -> bool:
    if os.path.exists(path):
        return not os.path.isdir(path) and os.access(path, os.W_OK)
    return os.access(os.path.join(os.path.dirname(path), "."), os.W_OK)


def _check_certificates(config: BrokerConfig) -> None:
    check_sasl(config, has_certificates=bool(config.security))
    if config.security:
        load = prepare_credentials(config, config.security)
        try:
            load()
        except CredentialsError as error:
            if not (error.has_ended and os.path.exists(f"{config.security}/ca.key")):
                raise  # the start cannot renew them
