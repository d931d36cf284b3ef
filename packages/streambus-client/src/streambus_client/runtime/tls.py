"""TLS to other systems' servers, whose certificates often come from a homemade CA."""

from __future__ import annotations

import ssl


def without_strict_profile(context: ssl.SSLContext) -> ssl.SSLContext:
    """Make a context accept a valid chain that lacks extensions which RFC 5280 asks for.

    Since Python 3.13, a default context refuses the CA that ``openssl req -x509`` makes. Kafka's
    clients and StreamBus's own accept it. Signatures, dates and names are still verified.
    """
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
