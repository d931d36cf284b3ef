"""The server's half of a SCRAM login (RFC 5802, 7677). Bytes in, bytes out.

Rules:

- Each message is legal in one state; after an error the login is over.
- An unknown name gets a normal response, and fails at the end like a wrong password.
- The client must return the nonce that the server sent.
"""

from __future__ import annotations

import hmac
from typing import TYPE_CHECKING

from streambus_protocol.sasl._keys import HASHES, PLUS, ScramKeys, stored_key
from streambus_protocol.sasl._scram_messages import (
    BINDING_TYPE,
    decode_base64,
    decode_text,
    encode_base64,
    parse_attributes,
    unescape,
)
from streambus_protocol.sasl.errors import SaslError

if TYPE_CHECKING:
    from collections.abc import Callable

_INVALID_CREDENTIALS = "the name or the password is wrong"
_NONCE_CHARACTERS_MAX = 256


class ScramServer:
    """The server side of one SCRAM login.

    Args:
        mechanism: ``SCRAM-SHA-256``, ``SCRAM-SHA-512``, or one of these with ``-PLUS``.
        find: Returns a user's keys, or `false_keys` for an unknown user.
        nonce: Random printable characters without a comma, at least 24.
        end_point: This connection's channel binding; None if there is none.
        offers_binding: Whether the server advertised a mechanism with ``-PLUS``.

    Attributes:
        user: The user's name; authenticated only once `step` has returned the final message.
        is_done: Whether the client has authenticated.
    """

    def __init__(
        self,
        mechanism: str,
        find: Callable[[str], ScramKeys],
        nonce: str,
        *,
        end_point: bytes | None = None,
        offers_binding: bool = False,
    ) -> None:
        self.user = ""
        self.is_done = False
        self._is_bound = mechanism.endswith(PLUS)
        self._mechanism = mechanism.removesuffix(PLUS)
        assert self._mechanism in HASHES
        self._find_keys = find
        self._nonce = nonce
        self._end_point = end_point
        self._offers_binding = offers_binding
        self._next_handler: Callable[[str], str] | None = self._handle_client_first
        self._doubled_nonce = ""
        self._transcript = ""
        self._binding = ""
        self._keys = ScramKeys(b"", 0, b"", b"")

    def step(self, message: bytes) -> bytes:
        """Process the client's next message, and return the response.

        Raises:
            SaslError: The message is not the expected one, or the password is wrong.
        """
        handler, self._next_handler = self._next_handler, None
        if handler is None:
            raise SaslError("a login message came after the end of the login")
        return handler(decode_text(message)).encode()

    def _handle_client_first(self, text: str) -> str:
        flag, comma, rest = text.partition(",")
        identity, comma, bare = rest.partition(",") if comma else ("", "", "")
        if not comma:
            raise SaslError("the first login message has no header")
        self._check_binding_flag(flag)
        name, client_nonce = parse_attributes(bare, "n", "r")
        self.user = unescape(name)
        if identity and identity != f"a={name}":
            raise SaslError("the authorization identity must match the login name")
        if not 0 < len(client_nonce) <= _NONCE_CHARACTERS_MAX:
            raise SaslError("the nonce of a login message is empty, or too long")
        keys = self._keys = self._find_keys(self.user)
        self._nonce = client_nonce + self._nonce
        self._doubled_nonce = client_nonce + self._nonce
        response = f"r={self._nonce},s={encode_base64(keys.salt)},i={keys.iterations}"
        bound = self._end_point if self._is_bound and self._end_point else b""
        self._binding = encode_base64(f"{flag},{identity},".encode() + bound)
        self._transcript = f"{bare},{response}"
        self._next_handler = self._handle_client_final
        return response

    def _check_binding_flag(self, flag: str) -> None:
        """Check that the channel binding flag matches the mechanism, and detect a downgrade."""
        if self._is_bound:
            if self._end_point is None or flag != f"p={BINDING_TYPE}":
                raise SaslError(
                    f"this login has to be bound to its TLS connection by {BINDING_TYPE}"
                )
        elif flag == "y" and self._offers_binding:
            raise SaslError("channel binding downgrade: the -PLUS offer was hidden from the client")
        elif flag not in ("n", "y"):
            raise SaslError("channel binding requires a mechanism with -PLUS")

    def _handle_client_final(self, text: str) -> str:
        without_proof, comma, proof = text.rpartition(",p=")
        binding, nonce = parse_attributes(without_proof, "c", "r")
        # librdkafka before 2.6.1 prepends its own nonce to the server's again (its issue 4895).
        is_doubled = not self._is_bound and nonce == self._doubled_nonce
        if not comma or not (nonce == self._nonce or is_doubled):
            raise SaslError("the nonce of the final login message does not match the server's")
        if not hmac.compare_digest(binding.encode(), self._binding.encode()):
            raise SaslError("the login was made for another TLS connection")
        keys, mechanism = self._keys, self._mechanism
        name = HASHES[mechanism]
        auth_message = f"{self._transcript},{without_proof}".encode()
        signature = hmac.digest(keys.stored_key, auth_message, name)
        client_proof = decode_base64(proof)
        if len(client_proof) != len(signature):
            raise SaslError(_INVALID_CREDENTIALS)
        client_key = bytes(a ^ b for a, b in zip(client_proof, signature, strict=True))
        if not hmac.compare_digest(stored_key(mechanism, client_key), keys.stored_key):
            raise SaslError(_INVALID_CREDENTIALS)
        self.is_done = True
        return f"v={encode_base64(hmac.digest(keys.server_key, auth_message, name))}"
