"""Formats and parses the token that authorizes a new broker to join a cluster. Pure."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from random import Random

_PREFIX = "sb1"
_ID_BYTES, _SECRET_BYTES = 6, 20


class TokenText(NamedTuple):
    """A parsed join token.

    Attributes:
        authorities: The hash of the CAs' certificates, in hexadecimal.
        token_id: The id by which brokers look it up.
        secret: The secret, which only its owner knows.
    """

    authorities: str
    token_id: str
    secret: bytes

    def __str__(self) -> str:
        """Format the token as `parse` expects."""
        return f"{_PREFIX}.{self.authorities}.{self.token_id}.{self.secret.hex()}"

    def __repr__(self) -> str:
        """Hide the secret."""
        return f"TokenText({self.token_id}, ***)"

    @classmethod
    def generate(cls, authorities: bytes, random: Random) -> TokenText:
        """Generate a token for a cluster with these CA certificates, in PEM."""
        token_id = random.randbytes(_ID_BYTES).hex()
        return cls(ca_fingerprint(authorities), token_id, random.randbytes(_SECRET_BYTES))

    @classmethod
    def parse(cls, text: str) -> TokenText:
        """Parse a token.

        Raises:
            ValueError: The text is not a complete token.
        """
        parts = text.strip().split(".")
        if len(parts) != 4 or parts[0] != _PREFIX:
            raise ValueError("holds no token: a token begins with sb1. and has four parts")
        _, authorities, token_id, secret = parts
        if len(authorities) != 64 or len(secret) != 2 * _SECRET_BYTES or not token_id:
            raise ValueError("holds a truncated token")
        return cls(authorities, token_id, bytes.fromhex(secret))


def ca_fingerprint(authorities: bytes) -> str:
    """The hash by which a token identifies the CAs' certificates."""
    return hashlib.sha256(authorities).hexdigest()


def hash_secret(secret: bytes) -> bytes:
    """The digest of a token's secret, which brokers store."""
    return hashlib.sha256(secret).digest()
