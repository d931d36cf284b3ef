"""The client's side of SCRAM (RFC 5802, RFC 7677), without I/O."""

from __future__ import annotations

import base64
import hashlib
import hmac
import secrets
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Generator

HASHES = {"SCRAM-SHA-256": "sha256", "SCRAM-SHA-512": "sha512"}
_ITERATIONS_MAX = 1_000_000
"""A server may ask for any number; this many take about a second."""


def scram_conversation(
    mechanism: str, user: str, password: str, nonce: str = ""
) -> Generator[bytes, bytes, None]:
    """Yield the client's messages; the caller sends in the server's answers.

    Args:
        mechanism: A key of `HASHES`.
        user: Its name.
        password: The password, as text.
        nonce: For tests; drawn where it is empty.

    Raises:
        ValueError: The server's answer proves that it does not know the password, or makes no
            sense.
    """
    algorithm = HASHES[mechanism]
    nonce = nonce or secrets.token_urlsafe(24)
    name = user.replace("=", "=3D").replace(",", "=2C")
    bare = f"n={name},r={nonce}"
    first = (yield f"n,,{bare}".encode()).decode()
    given = _attributes(first)
    joint, rounds = given.get("r", ""), given.get("i", "")
    if not joint.startswith(nonce) or not rounds.isdigit() or int(rounds) > _ITERATIONS_MAX:
        raise ValueError("it answers the login in a way that SCRAM does not allow")
    salt = base64.b64decode(given.get("s", ""))
    salted = hashlib.pbkdf2_hmac(algorithm, password.encode(), salt, int(rounds))
    without_proof = f"c=biws,r={joint}"
    spoken = f"{bare},{first},{without_proof}".encode()
    client_key = hmac.digest(salted, b"Client Key", algorithm)
    signature = hmac.digest(hashlib.new(algorithm, client_key).digest(), spoken, algorithm)
    proof = bytes(a ^ b for a, b in zip(client_key, signature, strict=True))
    last = (yield f"{without_proof},p={base64.b64encode(proof).decode()}".encode()).decode()
    server_key = hmac.digest(salted, b"Server Key", algorithm)
    expected = base64.b64encode(hmac.digest(server_key, spoken, algorithm)).decode()
    if not hmac.compare_digest(_attributes(last).get("v", ""), expected):
        raise ValueError("it does not know this user's password: it may be another server")


def _attributes(message: str) -> dict[str, str]:
    return {part[:1]: part[2:] for part in message.split(",") if part[1:2] == "="}
