"""Reads the key that encrypts stored objects."""

from __future__ import annotations

from streambus_broker.errors import BackupError
from streambus_broker.objects.sealing import KEY_BYTES
from streambus_client.inputs.text import read_text


def load_key(path: str) -> bytes | None:
    """Read the key of an encrypted store: 64 hexadecimal digits in a file.

    Raises:
        BackupError: The file is unreadable, or does not contain a key.
    """
    if not path:
        return None
    remedy = "`streambus backup key FILE` creates one"
    try:
        key = bytes.fromhex(read_text(path).strip())
    except (OSError, ValueError) as exc:
        raise BackupError(path, f"is not a backup key: {exc}", remedy) from exc
    if len(key) != KEY_BYTES:
        raise BackupError(path, f"is not a backup key: it has {len(key)} bytes", remedy)
    return key
