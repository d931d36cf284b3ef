"""OAUTHBEARER (RFC 7628): a token that an identity provider has signed. Use only over TLS."""

from __future__ import annotations

from streambus_protocol.sasl.errors import SaslError

OAUTHBEARER = "OAUTHBEARER"
TOKEN_BYTES_MAX = 32 * 1024
_SEPARATOR = b"\x01"
_SCHEME = "bearer"


def read_bearer(message: bytes) -> tuple[str, str]:
    """Parse the client's message; return the authorization identity (may be empty) and the token.

    Raises:
        SaslError: The message is malformed, or holds no token.
    """
    header, *parts = message.split(_SEPARATOR)
    flag, _, rest = header.partition(b",")
    identity = rest.removesuffix(b",")
    if parts[-2:] != [b"", b""] or flag not in (b"n", b"y") or not rest.endswith(b","):
        raise SaslError("the login message is not valid OAUTHBEARER")
    found = [part[5:] for part in parts if part[:5] == b"auth="]
    if len(found) != 1 or len(found[0]) > TOKEN_BYTES_MAX:
        raise SaslError("the login message does not hold one token, or it is too long")
    try:
        scheme, _, token = found[0].decode("ascii").partition(" ")
        name = identity.decode()
    except UnicodeDecodeError:
        raise SaslError("the login message holds an invalid token") from None
    if scheme.lower() != _SCHEME or not token or (name and name[:2] != "a="):
        raise SaslError("the login message holds no bearer token")
    return name[2:].replace("=2C", ",").replace("=3D", "="), token  # RFC 5801's escapes


def write_bearer(token: str) -> bytes:
    """Encode the client's OAUTHBEARER login message."""
    return f"n,,\x01auth=Bearer {token}\x01\x01".encode()
