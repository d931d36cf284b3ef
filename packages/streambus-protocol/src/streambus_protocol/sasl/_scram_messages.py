"""The attributes of SCRAM's messages (RFC 5802, section 7)."""

from __future__ import annotations

import base64
import binascii

from streambus_protocol.sasl.errors import SaslError

MESSAGE_BYTES_MAX = 4_096
BINDING_TYPE = "tls-server-end-point"


def decode_text(message: bytes) -> str:
    """Decode a SCRAM message as UTF-8 text.

    Raises:
        SaslError: The message is too long, or not UTF-8.
    """
    if len(message) > MESSAGE_BYTES_MAX:
        raise SaslError(
            f"a login message has {len(message)} bytes; at most {MESSAGE_BYTES_MAX} are allowed"
        )
    try:
        return message.decode()
    except UnicodeDecodeError:
        raise SaslError("a login message is not valid UTF-8") from None


def parse_attributes(text: str, *names: str) -> list[str]:
    """Parse ``a=...,b=...``, and return the values of the named attributes.

    The attributes must appear in the given order. Further attributes may follow them.

    Raises:
        SaslError: An attribute is missing, or is mandatory and unknown (``m=``).
    """
    parts = text.split(",")
    values = []
    for name, part in zip(names, parts, strict=False):
        if part[:2] != f"{name}=":
            break
        values.append(part[2:])
    if len(values) != len(names):
        raise SaslError("a login message has missing or misordered attributes")
    return values


def decode_base64(text: str) -> bytes:
    """Read base64 in its canonical form (RFC 5802, section 2.1): the spare bits are zero.

    Raises:
        SaslError: The text is not canonical base64.
    """
    try:
        data = base64.b64decode(text, validate=True)
    except binascii.Error, ValueError:
        data = None
    if data is None or encode_base64(data) != text:
        raise SaslError("a login message has a part that is not valid base64")
    return data


def encode_base64(data: bytes) -> str:
    """Encode bytes as base64."""
    return base64.b64encode(data).decode()


def escape(name: str) -> str:
    """Escape the commas and equals signs in a user name."""
    return name.replace("=", "=3D").replace(",", "=2C")


def unescape(name: str) -> str:
    """Restore the escaped commas and equals signs in a user name.

    Raises:
        SaslError: The name holds an equals sign that begins no escape.
    """
    if "=" in name.replace("=2C", "").replace("=3D", ""):
        raise SaslError("the name in a login message is not escaped correctly")
    return name.replace("=2C", ",").replace("=3D", "=")
