"""PLAIN (RFC 4616): a cleartext name and password. Use only over TLS."""

from __future__ import annotations

from streambus_protocol.sasl.errors import SaslError

PLAIN = "PLAIN"
_PART_BYTES_MAX = 1_024


def read_plain(message: bytes) -> tuple[str, str]:
    """Parse the client's PLAIN login message; return the user name and the password.

    Raises:
        SaslError: The message is malformed, or asks to act as another user.
    """
    parts = message.split(b"\0")
    if len(parts) != 3 or not parts[1] or not parts[2] or max(map(len, parts)) > _PART_BYTES_MAX:
        raise SaslError("the login message does not hold one name and one password")
    try:
        identity, user, password = (part.decode() for part in parts)
    except UnicodeDecodeError:
        raise SaslError("the login message is not valid UTF-8") from None
    if identity not in ("", user):
        raise SaslError("the authorization identity must match the login name")
    return user, password


def write_plain(user: str, password: str) -> bytes:
    """Encode the client's PLAIN login message."""
    return f"\0{user}\0{password}".encode()
