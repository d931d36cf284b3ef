"""Certificates and keys in PEM files."""

from __future__ import annotations

import os
from contextlib import contextmanager
from typing import TYPE_CHECKING

from streambus_client.errors import InputError
from streambus_client.inputs.paths import expand_path, read_bytes, source_name
from streambus_client.inputs.text import to_utf8, with_lf

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_client.inputs.paths import AnyPath

_PEM_BYTES_MAX = 16 * 1024 * 1024


def read_pem(path: AnyPath) -> bytes:
    """Read a PEM file in any text encoding; the result has no byte order mark, and LF line ends.

    Raises:
        InputError: The file is too large, or has no PEM block.
        OSError: The file cannot be read.
    """
    return _normalized(read_bytes(path, _PEM_BYTES_MAX), source_name(path))


@contextmanager
def pem_file(path: AnyPath) -> Iterator[str]:
    """Provide a PEM file for the ``ssl`` module, which loads keys by path only.

    A file that OpenSSL can read is used in place. Any other input (UTF-16, a pipe) is converted and
    written to a private temporary directory, which is removed on exit.

    Raises:
        InputError, OSError: As for `read_pem`.
    """
    name = expand_path(path)
    content = read_bytes(path, _PEM_BYTES_MAX)
    pem = _normalized(content, source_name(path))
    if pem == content.replace(b"\r\n", b"\n") and os.path.isfile(name):
        yield name
        return
    import tempfile

    with tempfile.TemporaryDirectory() as folder:
        copy = os.path.join(folder, "converted.pem")
        with open(copy, "wb") as file:
            file.write(pem)
        yield copy


def _normalized(content: bytes, source: str) -> bytes:
    pem = b"".join(with_lf(to_utf8((content,), source)))
    if b"-----BEGIN " not in pem:
        raise InputError(source, "has no certificate or key in PEM format (no -----BEGIN line)")
    return pem
