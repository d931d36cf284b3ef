"""Enrollment: a new broker exchanges a join token for a certificate.

Rules:

- The broker verifies the cluster by the hash in the token before it sends the token's secret.
- The private key is generated locally and never leaves the broker.
- The key and the signing request are stored before the request is sent. After a crash the broker
  retries with the same key, so the token is still valid.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from pathlib import Path
from typing import TYPE_CHECKING

from streambus_broker.config.addresses import OFF, is_wildcard_address, split_address
from streambus_broker.network.peers import PeerConnection, PeerError
from streambus_broker.quorum.bootstrap import JOIN_RETRY_FOR_S, JOIN_TIMEOUT_S, JoinError
from streambus_broker.security.client_ca import ClientCa
from streambus_broker.security.join_token import TokenText, ca_fingerprint
from streambus_broker.security.principal import BROKER, principal_of
from streambus_client.errors import InputError
from streambus_client.inputs.text import read_text
from streambus_client.runtime.paths import exists
from streambus_protocol import EnrolRequest, EnrolResponse, ErrorCode

if TYPE_CHECKING:
    from streambus_broker.config.broker import BrokerConfig
    from streambus_broker.telemetry.logs import Logger

_PAUSE_S = 0.2
_LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")
_KEY, _REQUEST = "broker.key", "broker.csr"
_RETRIABLE = (ErrorCode.LEADER_NOT_AVAILABLE, ErrorCode.NO_QUORUM, ErrorCode.TOO_BUSY)


async def enrol(config: BrokerConfig, logger: Logger) -> None:
    """Get a certificate, if there is none yet.

    Raises:
        JoinError: The token cannot be read or is refused, or the cluster does not respond.
    """
    folder = Path(config.security or f"{config.data_dir}/security")
    if not config.token or exists(folder / "broker.crt"):
        return
    loop = asyncio.get_running_loop()
    token = _read_token(config)
    request = await loop.run_in_executor(None, _make_request, folder)
    requested = EnrolRequest(config.node_id, token.token_id, token.secret, request, _hosts(config))
    deadline_s, reported = loop.time() + JOIN_RETRY_FOR_S, False
    while True:
        try:
            response = await _request_certificate(config, token, requested)
            problem = response.detail or ""
            if not response.error:
                break
            if response.error not in _RETRIABLE:
                raise JoinError(config.join, problem)
        except (PeerError, OSError, TimeoutError) as exc:
            problem = str(exc) or "it does not respond"
        if loop.time() >= deadline_s:
            raise JoinError(config.join, problem)
        if not reported:
            event = f"waiting for a certificate from {config.join}: {problem}"
            logger.warning("enrol", event, category="cluster")
            reported = True
        await asyncio.sleep(_PAUSE_S)
    from streambus_broker.security.authority import write_files  # `_make_request` has loaded it

    files = {"ca.crt": response.authorities, "broker.crt": response.certificate}
    await loop.run_in_executor(None, write_files, folder, files)
    (folder / _REQUEST).unlink()
    logger.info("enrol", f"broker {config.node_id} has its certificate", folder=str(folder))


async def _request_certificate(
    config: BrokerConfig, token: TokenText, request: EnrolRequest
) -> EnrolResponse:
    """Verify the cluster's identity, and only then ask for the certificate.

    Raises:
        JoinError: The token belongs to a different cluster.
        PeerError, OSError, TimeoutError: The cluster does not respond.
    """
    address, unverified = config.join, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE  # CA certificates are public, and checked by hash
    query = EnrolRequest(request.broker_id, "", b"", b"", ())
    authorities = (await _exchange(address, unverified, query)).authorities
    if ca_fingerprint(authorities) != token.authorities:
        raise JoinError(address, "it is not the cluster that the token is for, or has changed its"
                        " CA since: create a new token")  # fmt: skip
    verified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    verified.minimum_version = ssl.TLSVersion.TLSv1_3
    verified.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an intermediate CA needs no root
    verified.check_hostname = False  # a broker is known by its certificate's owner: see below
    verified.load_verify_locations(cadata=authorities.decode("ascii"))
    if config.client_ca:  # it may be below the cluster's root, and must not certify a broker
        ClientCa(config.client_ca, config.principal_mapping_rules).add_to(verified, "unknown")
    return await _exchange(address, verified, request)


async def _exchange(address: str, context: ssl.SSLContext, request: EnrolRequest) -> EnrolResponse:
    host, port = split_address(address)
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(JOIN_TIMEOUT_S):
        _, link = await loop.create_connection(PeerConnection, host, port, ssl=context)
    with contextlib.closing(link):
        if context.verify_mode == ssl.CERT_REQUIRED:
            owner = principal_of(link.certificate)
            if owner is None or owner.kind != BROKER:
                raise JoinError(address, f"its certificate belongs to {owner}, not to a broker")
        await link.handshake(None, JOIN_TIMEOUT_S)
        return await link.request(request, EnrolResponse, 4 * JOIN_TIMEOUT_S)


def _read_token(config: BrokerConfig) -> TokenText:
    try:
        return TokenText.parse(read_text(config.token))
    except (OSError, InputError) as exc:
        raise JoinError(config.join, f"the token cannot be read: {exc}") from exc
    except ValueError as exc:
        raise JoinError(config.join, f"{config.token} {exc}") from exc


def _make_request(folder: Path) -> bytes:
    """Create a key and a signing request, or reuse those of an earlier attempt."""
    from streambus_broker.security.authority import make_csr, write_files

    with contextlib.suppress(FileNotFoundError):
        if exists(folder / _KEY):
            return (folder / _REQUEST).read_bytes()
    pair = make_csr()
    write_files(folder, {_REQUEST: pair.certificate, _KEY: pair.key})
    return pair.certificate


def _hosts(config: BrokerConfig) -> tuple[str, ...]:
    """The host names and addresses at which clients reach this broker."""
    addresses = (
        *config.advertised_addresses().values(),
        *config.listen_addresses().values(),
        config.kafka_advertise,
    )
    reported = [split_address(each)[0] for each in addresses if each not in ("", OFF)]
    named = [host for host in reported if not is_wildcard_address(host)]
    return tuple(dict.fromkeys([*_LOOPBACK_HOSTS, *named, socket.gethostname()]))
