"""Checks settings without starting a broker, so that a mistake cannot end a running service."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from streambus_broker.config.addresses import OFF
from streambus_broker.config.advertised import check_advertised
from streambus_broker.environment import wall_clock_ms
from streambus_broker.errors import ConfigError, SettingError
from streambus_broker.network.server import check_sasl
from streambus_broker.processes.cores import requested_count
from streambus_broker.processes.layout import Layout
from streambus_broker.processes.settings import check_count
from streambus_broker.security.credentials import Credentials, CredentialsError
from streambus_broker.security.loader import load_token_verifier
from streambus_broker.telemetry.exporters import find_exporters

if TYPE_CHECKING:
    from streambus_broker.config.broker import BrokerConfig


def check_settings(config: BrokerConfig) -> None:
    """Run the checks of a start that bind no port and change no file.

    Raises:
        BrokerError: A broker would not start with these settings.
    """
    check_advertised(config)
    count = max(requested_count(config) or 1, max(Layout(config.data_dir).directories()) + 1)
    if count > 1:
        check_count(config, count)
    if config.log_file and not _is_writable(config.log_file):
        remedy = "name a file in a directory that exists and that the broker may write to"
        raise ConfigError([SettingError("log_file", config.log_file, "is not writable", remedy)])
    if config.tracing != OFF:
        find_exporters(os.environ, lambda _warning: None)
    load_token_verifier(config, wall_clock_ms)
    if not config.token:  # otherwise the start may fetch certificates
        _check_certificates(config)


def _is_writable(path: str) -> bool:
    if os.path.exists(path):
        return not os.path.isdir(path) and os.access(path, os.W_OK)
    return os.access(os.path.join(os.path.dirname(path), "."), os.W_OK)


def _check_certificates(config: BrokerConfig) -> None:
    check_sasl(config, has_certificates=bool(config.security))
    if config.security:
        try:
            Credentials(config.security, config.node_id, optional=config.security_optional)
        except CredentialsError as error:
            if not (error.has_ended and os.path.exists(f"{config.security}/ca.key")):
                raise  # the start cannot renew them
