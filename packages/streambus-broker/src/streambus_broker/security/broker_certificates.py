"""Fetches the certificates that a cluster's brokers present to clients."""

from __future__ import annotations

import socket
import ssl
from typing import TYPE_CHECKING

from streambus_client.runtime.tls import without_strict_profile

if TYPE_CHECKING:
    from streambus_broker.security.authority import Authority

_RESPONSE_TIMEOUT_S = 10.0


def is_accepted(authority: Authority, host: str, port: int) -> bool:
    """Whether a broker presents a certificate that this CA accepts.

    Raises:
        OSError: The broker does not respond.
    """
    context = without_strict_profile(ssl.create_default_context(cadata=authority.trusted.decode()))
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an intermediate CA needs no root
    context.check_hostname = False  # only the issuer matters here, not the name
    with socket.create_connection((host, port), _RESPONSE_TIMEOUT_S) as plain:
        try:
            context.wrap_socket(plain).close()
        except ssl.SSLCertVerificationError:
            return False
    return True
