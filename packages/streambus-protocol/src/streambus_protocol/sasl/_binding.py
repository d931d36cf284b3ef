"""TLS channel binding: ``tls-server-end-point`` of RFC 5929.

Both sides hash the server's certificate. A man in the middle has a different certificate, so a
relayed login fails.
"""

from __future__ import annotations

import hashlib

_SHA_1_BY_RSA, _SHA_1_BY_ECDSA = "2a864886f70d010105", "2a8648ce3d0401"
_HASH_OF_SIGNATURE = {
    "2a864886f70d010104": "sha256",  # MD5 and SHA-1 are replaced by SHA-256
    _SHA_1_BY_RSA: "sha256",
    _SHA_1_BY_ECDSA: "sha256",
    "2a864886f70d01010b": "sha256",
    "2a864886f70d01010c": "sha384",
    "2a864886f70d01010d": "sha512",
    "2a8648ce3d040302": "sha256",
    "2a8648ce3d040303": "sha384",
    "2a8648ce3d040304": "sha512",
}
"""The hash of each signature algorithm, by its object identifier in DER (RFC 3279, 4055, 5758)."""

_SEQUENCE, _OBJECT_IDENTIFIER = 0x30, 0x06


def end_point_of(certificate: bytes) -> bytes | None:
    """Hash a server's certificate with the hash algorithm of its signature.

    Args:
        certificate: In DER, as ``ssl.SSLSocket.getpeercert(binary_form=True)`` returns it.

    Returns:
        None if the binding is not defined, as for Ed25519.

    Raises:
        ValueError: The data is not a certificate.
    """
    start, _ = _read_der_element(certificate, 0, _SEQUENCE)
    _, end_of_content = _read_der_element(certificate, start, _SEQUENCE)
    start_of_algorithm, _ = _read_der_element(certificate, end_of_content, _SEQUENCE)
    start, end = _read_der_element(certificate, start_of_algorithm, _OBJECT_IDENTIFIER)
    name = _HASH_OF_SIGNATURE.get(certificate[start:end].hex())
    return None if name is None else hashlib.new(name, certificate).digest()


def _read_der_element(data: bytes, at: int, tag: int) -> tuple[int, int]:
    """Return the start and end of the content of the DER element at a position."""
    if len(data) < at + 2 or data[at] != tag:
        raise ValueError("not a certificate")
    size, start = data[at + 1], at + 2
    if size & 0x80:
        count = size & 0x7F
        size = int.from_bytes(data[start : start + count], "big")
        start += count
    if start + size > len(data):
        raise ValueError("the certificate is truncated")
    return start, start + size
