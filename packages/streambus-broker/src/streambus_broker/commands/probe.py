"""The image's health check: ``python -m streambus_broker.commands.probe HOST:PORT``.

It exits with 0 if the local broker is ready, with or without TLS. The ``http`` setting of the
container's command overrides the address; if it is ``off``, the check connects to the data port.
"""

from __future__ import annotations

import argparse
import os
import socket
import ssl
import sys
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import TYPE_CHECKING

from streambus_broker.config.addresses import OFF, is_wildcard_address, split_address
from streambus_broker.config.loader import read_config_file, read_fallbacks
from streambus_broker.errors import ConfigError
from streambus_client.inputs.environment import read_environment

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_TIMEOUT_S = 10.0


def probe(
    default_address: str, environment: Mapping[str, str], command: Sequence[str] = ()
) -> str | None:
    """Return why the broker that ``command`` has started is not ready; None if it is."""
    settings = _settings(environment, command)
    address = str(settings.get("http", default_address))
    try:
        if address in ("", OFF):
            address = str(settings.get("listen", "127.0.0.1:9092"))
            socket.create_connection(_local(address), _TIMEOUT_S).close()
            return None
        host, port = _local(address)
        status, body = _ask(HTTPConnection(host, port, timeout=_TIMEOUT_S))
        if status == HTTPStatus.BAD_REQUEST:  # a TLS port's response to plaintext
            # Like the kubelet's probes, this one sends no secret and skips verification.
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            status, body = _ask(HTTPSConnection(host, port, timeout=_TIMEOUT_S, context=context))
    except (OSError, ValueError, HTTPException) as error:
        return f"{address}: {error}"
    return None if status == HTTPStatus.OK else f"{address}: status {status}: {body}"


def _settings(environment: Mapping[str, str], command: Sequence[str]) -> dict[str, object]:
    """Find the addresses without validation: an edited file must not fail a running broker."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for flag in ("--config", "--http", "--listen"):
        parser.add_argument(flag, default=argparse.SUPPRESS)
    flags = vars(parser.parse_known_args([word for word in command if word != "--"])[0])
    written: dict[str, object] = {}
    with suppress(ConfigError):
        written = read_config_file(flags["config"]) if "config" in flags else {}
    variables, _ = read_environment(environment, ["http", "listen"])
    return {**read_fallbacks(environment, written), **written, **variables, **flags}


def _container_command() -> list[str]:
    with suppress(OSError), open("/proc/1/cmdline", "rb") as file:
        words = os.fsdecode(file.read()).split("\0")
        return words if "serve" in words else []
    return []


def _local(address: str) -> tuple[str, int]:
    host, port = split_address(address)
    if is_wildcard_address(host):
        host = "::1" if ":" in host else "127.0.0.1"
    return host, port


def _ask(connection: HTTPConnection) -> tuple[int, str]:
    with closing(connection):
        connection.request("GET", "/health/ready")
        with connection.getresponse() as response:
            return response.status, response.read().decode(errors="replace")


if __name__ == "__main__":
    sys.exit(
        probe(sys.argv[1], os.environ, _container_command()) if len(sys.argv) == 2 else __doc__
    )
