"""SCRAM keys, which let a server verify a password but are not sufficient to log in.

Source: RFC 5802, section 3. StoredKey verifies the client, and ServerKey authenticates the server
to the client.
"""

from __future__ import annotations

import hashlib
import hmac

from streambus_protocol._tuples import NamedTuple

SCRAM_SHA_256 = "SCRAM-SHA-256"
SCRAM_SHA_512 = "SCRAM-SHA-512"
PLUS = "-PLUS"
"""The suffix of mechanisms that use TLS channel binding."""

HASHES = {SCRAM_SHA_256: "sha256", SCRAM_SHA_512: "sha512"}

ITERATIONS = 16_384
"""The iteration count for new passwords: the maximum that Kafka's tools allow."""
ITERATIONS_MIN = 4_096
"""Client and server reject a lower iteration count (RFC 7677)."""
ITERATIONS_MAX = 1_000_000
"""Client and server reject a higher count, which would let the peer waste their CPU time."""
SALT_BYTES_MAX = 1_024


class ScramKeys(NamedTuple):
    """The stored keys of a password for one mechanism.

    Attributes:
        salt: Random, new with each password.
        iterations: How often the password is hashed.
        stored_key: Verifies the client's proof.
        server_key: Authenticates the server to the client.
    """

    salt: bytes
    iterations: int
    stored_key: bytes
    server_key: bytes

    def __repr__(self) -> str:
        """Hide all fields: they allow an offline attack on the password."""
        return "ScramKeys(***)"


def salt_password(mechanism: str, password: str, salt: bytes, iterations: int) -> bytes:
    """Hash a password. This takes milliseconds on purpose: keep it off an event loop."""
    secret = password.encode("utf-8", "surrogatepass")
    return hashlib.pbkdf2_hmac(HASHES[mechanism], secret, salt, iterations)


def client_key(mechanism: str, salted: bytes) -> bytes:
    """Derive SCRAM's ClientKey from the hashed password."""
    return hmac.digest(salted, b"Client Key", HASHES[mechanism])


def server_key(mechanism: str, salted: bytes) -> bytes:
    """Derive SCRAM's ServerKey from the hashed password."""
    return hmac.digest(salted, b"Server Key", HASHES[mechanism])


def stored_key(mechanism: str, key: bytes) -> bytes:
    """Derive SCRAM's StoredKey, which the server keeps, from the client's key."""
    return hashlib.new(HASHES[mechanism], key).digest()


def keys_of_salted(mechanism: str, salted: bytes, salt: bytes, iterations: int) -> ScramKeys:
    """Derive the server's keys from an already salted password."""
    stored = stored_key(mechanism, client_key(mechanism, salted))
    return ScramKeys(salt, iterations, stored, server_key(mechanism, salted))


def make_keys(
    mechanism: str, password: str, salt: bytes, iterations: int = ITERATIONS
) -> ScramKeys:
    """Derive the keys that a server stores for a password. This is as slow as `salt_password`.

    Args:
        mechanism: ``SCRAM-SHA-256`` or ``SCRAM-SHA-512``.
        password: Any text; as in Kafka's clients, it is not normalized.
        salt: At least 16 random bytes.
        iterations: `ITERATIONS_MIN` to `ITERATIONS_MAX`.
    """
    return keys_of_salted(
        mechanism, salt_password(mechanism, password, salt, iterations), salt, iterations
    )


def false_keys(mechanism: str, secret: bytes, user: str) -> ScramKeys:
    """Make keys for an unknown user: no password matches them.

    A name gets the same salt at each attempt, as a real user would.

    Args:
        mechanism: As in `make_keys`.
        secret: A secret shared by all servers, from which the fake salt is derived.
        user: The name.
    """
    digest = hmac.digest(secret, f"{mechanism} {user}".encode("utf-8", "surrogatepass"), "sha512")
    stored = hmac.digest(digest, b"stored", HASHES[mechanism])
    return ScramKeys(digest[:16], ITERATIONS, stored, stored)


def check_password(mechanism: str, password: str, keys: ScramKeys) -> bool:
    """Verify a password. This is as slow as `salt_password`, whether or not it matches."""
    salted = salt_password(mechanism, password, keys.salt, keys.iterations)
    found = stored_key(mechanism, client_key(mechanism, salted))
    return hmac.compare_digest(found, keys.stored_key)
