"""Encoding of stored objects: headers, digests and encryption.

The functions are pure, except that encryption generates a random nonce.

Every object begins with a header of 24 bytes: ``SBB1``, an encryption flag byte, three zeros, and
the XXH3-128 of the rest.
"""

from __future__ import annotations

import os

from xxhash import xxh3_128, xxh3_128_digest

from streambus_broker.errors import BrokerError

OWNER = "owner"
"""The object that says which cluster uses a store. A folder without it is not mounted."""
LOGS = "logs"
"""The folder of remote logs. Its listings include unfinished files, so that these get deleted."""
HEADER_BYTES = 24
KEY_BYTES = 32
_MAGIC = b"SBB1"
_PLAIN, _ENCRYPTED = b"\0\0\0\0", b"\1\0\0\0"
_NONCE_BYTES = 12


class DamagedObjectError(BrokerError):
    """A stored object is corrupt, or cannot be read with this key.

    Attributes:
        name: The object's name.
        problem: A description of the damage.
    """

    def __init__(self, name: str, problem: str) -> None:
        self.name = name
        self.problem = problem
        super().__init__(f"{name} {problem}")


class ObjectBuilder:
    """Builds an object incrementally: a header and the body, encrypted if a key is given.

    Each part is copied once, when it is added. Finishing a large object therefore takes little
    time.

    Args:
        name: The object's name. It is authenticated, so that one object cannot be substituted for
            another.
        key: The key for AES-256-GCM; None for no encryption.

    Attributes:
        name: The object's name.
        size_bytes: The size of the parts so far.
    """

    def __init__(self, name: str, key: bytes | None) -> None:
        self.name = name
        self.size_bytes = 0
        self._sealed = bytearray(HEADER_BYTES)
        self._hashed = xxh3_128()
        self._cipher = None
        if key is not None:
            from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

            nonce = os.urandom(_NONCE_BYTES)
            self._cipher = Cipher(algorithms.AES(key), modes.GCM(nonce)).encryptor()
            self._cipher.authenticate_additional_data(name.encode())
            self._append(nonce)

    def add(self, part: bytes | memoryview) -> None:
        """Append a part of the body."""
        self.size_bytes += len(part)
        self._append(part if self._cipher is None else self._cipher.update(part))

    def finish(self) -> memoryview:
        """Return the whole object; nothing can be added afterwards."""
        kind = _PLAIN
        if self._cipher is not None:
            kind = _ENCRYPTED
            self._append(self._cipher.finalize() + self._cipher.tag)
        self._sealed[:HEADER_BYTES] = _MAGIC + kind + self._hashed.digest()
        return memoryview(self._sealed).toreadonly()

    def _append(self, data: bytes | memoryview) -> None:
        self._hashed.update(data)
        self._sealed += data


def digest_of(sealed: bytes | memoryview) -> bytes:
    """The digest in an object's header."""
    return bytes(sealed[8:HEADER_BYTES])


def decode_object(
    name: str, sealed: bytes | memoryview, key: bytes | None, digest: bytes = b""
) -> bytes | memoryview:
    """Verify and decrypt an object; return its body.

    Args:
        name: The name under which the object was written.
        sealed: The stored object, including its header.
        key: The store's encryption key; None if it is not encrypted.
        digest: The expected digest; empty for any.

    Raises:
        DamagedObjectError: The object is corrupt, was replaced, or needs another key.
    """
    if len(sealed) < HEADER_BYTES or sealed[:4] != _MAGIC:
        raise DamagedObjectError(name, f"is damaged: {len(sealed)} bytes without a valid header")
    body = memoryview(sealed)[HEADER_BYTES:]
    kind, reported = sealed[4:8], digest_of(sealed)
    if xxh3_128_digest(body) != reported:
        raise DamagedObjectError(name, "is damaged: checksum mismatch")
    if digest and digest != reported:
        raise DamagedObjectError(name, "is damaged: it was replaced by another object")
    if kind == _PLAIN:
        if key is not None:  # else the store's owner could forge objects, and with them grants
            raise DamagedObjectError(name, "is not encrypted, although a key is given")
        return body
    if kind != _ENCRYPTED:
        raise DamagedObjectError(name, "is damaged, or was written by a later release")
    if key is None:
        raise DamagedObjectError(name, "is encrypted: pass its key with --key or backup_key")
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    try:
        nonce = bytes(body[:_NONCE_BYTES])
        return AESGCM(key).decrypt(nonce, body[_NONCE_BYTES:], name.encode())
    except InvalidTag:
        raise DamagedObjectError(name, "is encrypted with another key") from None
