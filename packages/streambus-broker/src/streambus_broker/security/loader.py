"""Detects whether a broker has certificates, and imports ``ssl`` only if it does."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from streambus_broker.config.loader import find_security
from streambus_broker.errors import BrokerError
from streambus_client.runtime.paths import exists

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_broker.config.broker import BrokerConfig
    from streambus_broker.security.credentials import Credentials
    from streambus_broker.security.tokens import TokenVerifier

RELOAD_S = 10.0


def load_token_verifier(config: BrokerConfig, clock_ms: Callable[[], int]) -> TokenVerifier | None:
    """Create the verifier of OAuth tokens; None if the broker accepts none.

    Raises:
        BrokerError: The packages for tokens are not installed, or the key file is invalid.
    """
    if not config.oauth_issuer:
        return None
    try:
        from streambus_broker.security.tokens import TokenVerifier
    except ImportError as exc:
        raise BrokerError("oauth_issuer needs `pip install 'PyJWT[crypto]>=2.15.1,<3'`") from exc
    return TokenVerifier(config, clock_ms)


def load_credentials(config: BrokerConfig) -> Credentials | None:
    """Load a broker's certificates; None if it has none, and runs without TLS.

    Raises:
        CredentialsError: The certificates are unusable.
        AuthorityError: The certificates have expired, and the local CA files are corrupt.
    """
    folder = config.security or find_security(config.data_dir)
    if not folder:
        return None
    from streambus_broker.security.contexts import CredentialsError

    _finish_interrupted_write(folder)
    load = prepare_credentials(config, folder)
    try:
        return load()
    except CredentialsError as error:
        if not (error.has_ended and _renew(folder)):
            raise
    return load()


def prepare_credentials(config: BrokerConfig, folder: str) -> Callable[[], Credentials]:
    """Load the files that no renewal repairs; return a function that loads ``folder`` too.

    Raises:
        CredentialsError: The server certificate is unusable.
    """
    from streambus_broker.security.credentials import Credentials
    from streambus_broker.security.server_certificate import ServerCertificate

    server = None
    if listeners := config.server_certificate_names():
        server = ServerCertificate(config.server_certificate, config.server_key, listeners)
    return partial(
        Credentials,
        folder,
        config.node_id,
        optional=config.security_optional,
        server=server,
        client_ca=config.client_ca,
        mapping_rules=config.principal_mapping_rules,
    )


def _finish_interrupted_write(folder: str) -> None:
    """Complete a renewal or rotation interrupted by a crash, even if the old files are valid."""
    from streambus_broker.security.credentials import COMMITTED_FILE

    if not os.path.exists(f"{folder}/{COMMITTED_FILE}"):
        return  # avoid importing cryptography
    from pathlib import Path

    from streambus_broker.security.authority import finish_writing

    with suppress(OSError):  # the caller reports mismatched files
        finish_writing(Path(folder))


def _renew(name: str) -> bool:
    """Renew certificates that expired while the broker was down, if the CA's key is here."""
    from pathlib import Path

    folder = Path(name)
    if not exists(folder / "ca.key"):
        return False
    from streambus_broker.security.authority import Authority
    from streambus_broker.security.renewal import renew_folder

    return bool(renew_folder(Authority.load(folder), folder))
