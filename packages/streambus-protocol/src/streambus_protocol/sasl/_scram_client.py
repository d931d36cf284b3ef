"""The client's half of a SCRAM login (RFC 5802, 7677). Bytes in, bytes out.

Authentication is mutual: the server has to know the password's keys. An impostor that pretends to
be the broker learns nothing that helps it log in to the real broker.
"""

from __future__ import annotations

import hmac

from streambus_protocol.sasl._keys import (
    HASHES,
    ITERATIONS_MAX,
    ITERATIONS_MIN,
    PLUS,
    SALT_BYTES_MAX,
    client_key,
    salt_password,
    server_key,
    stored_key,
)
from streambus_protocol.sasl._scram_messages import (
    BINDING_TYPE,
    decode_base64,
    decode_text,
    encode_base64,
    escape,
    parse_attributes,
)
from streambus_protocol.sasl.errors import SaslError


class ScramClient:
    """The client side of one SCRAM login. Call `first`, `final` and `check`, in this order.

    Args:
        mechanism: ``SCRAM-SHA-256`` or ``SCRAM-SHA-512``; with ``-PLUS`` the login uses channel
            binding.
        user: The name.
        password: The user's password.
        nonce: Random printable characters without a comma, at least 24.
        end_point: The channel binding of the TLS connection; needed with ``-PLUS``.
    """

    def __init__(
        self, mechanism: str, user: str, password: str, nonce: str, end_point: bytes | None = None
    ) -> None:
        self._mechanism = mechanism.removesuffix(PLUS)
        self._password = password
        self._nonce = nonce
        is_bound = mechanism.endswith(PLUS)
        assert self._mechanism in HASHES
        assert is_bound == (end_point is not None)
        self._header = f"p={BINDING_TYPE},," if is_bound else "n,,"
        self._binding = encode_base64(self._header.encode() + (end_point or b""))
        self._client_first_bare = f"n={escape(user)},r={nonce}"
        self._server_signature = b""

    def first(self) -> bytes:
        """Return the first message."""
        return f"{self._header}{self._client_first_bare}".encode()

    def final(self, answer: bytes) -> bytes:
        """Process the server's first message, and return the client proof.

        It hashes the password, which takes milliseconds: keep it off an event loop.

        Raises:
            SaslError: The server's nonce does not extend the client's, or its iteration count is
                out of range.
        """
        text = decode_text(answer)
        nonce, salt, count = parse_attributes(text, "r", "s", "i")
        if not nonce.startswith(self._nonce) or len(nonce) == len(self._nonce):
            raise SaslError("the broker did not extend the client's nonce")
        iterations = int(count) if count.isascii() and count.isdigit() and len(count) < 9 else 0
        if not ITERATIONS_MIN <= iterations <= ITERATIONS_MAX:
            raise SaslError(
                f"the broker requests {count:.20} SCRAM iterations; this client accepts "
                f"{ITERATIONS_MIN} to {ITERATIONS_MAX}"
            )
        salt_bytes = decode_base64(salt)
        if not 0 < len(salt_bytes) <= SALT_BYTES_MAX:
            raise SaslError("the broker's salt is empty or too long")
        mechanism = self._mechanism
        salted = salt_password(mechanism, self._password, salt_bytes, iterations)
        key = client_key(mechanism, salted)
        without_proof = f"c={self._binding},r={nonce}"
        auth_message = f"{self._client_first_bare},{text},{without_proof}".encode()
        name = HASHES[mechanism]
        self._server_signature = hmac.digest(server_key(mechanism, salted), auth_message, name)
        signature = hmac.digest(stored_key(mechanism, key), auth_message, name)
        proof = bytes(a ^ b for a, b in zip(key, signature, strict=True))
        return f"{without_proof},p={encode_base64(proof)}".encode()

    def check(self, answer: bytes) -> None:
        """Verify the server's signature, which proves that the server knows the password's keys.

        Raises:
            SaslError: The signature is wrong: the peer is impersonating the broker.
        """
        (signature,) = parse_attributes(decode_text(answer), "v")
        if not self._server_signature or not hmac.compare_digest(
            decode_base64(signature), self._server_signature
        ):
            raise SaslError(
                "the server signature is invalid for this user's keys: the peer is not the broker"
            )
