"""Certificates and keys in PEM files."""

from __future__ import annotations

import os
import re
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from streambus_client.errors import InputError
from streambus_client.inputs.paths import expand_path, read_bytes, source_name
from streambus_client.inputs.text import to_utf8, with_lf

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_client.inputs.paths import AnyPath

PEM_BYTES_MAX = 16 * 1024 * 1024
_BLOCK = re.compile(rb"(-----BEGIN [A-Z0-9 ]+-----)([A-Za-z0-9+/=\s]+)(-----END )")


def read_pem(path: AnyPath) -> bytes:
    """Read a PEM file in any text encoding; the result has no byte order mark, and LF line ends.

    Raises:
        InputError: The file is too large, or has no PEM block.
        OSError: The file cannot be read.
    """
    return normalize_pem(read_bytes(path, PEM_BYTES_MAX), source_name(path))


@contextmanager
def pem_file(path: AnyPath, pem: bytes | None = None) -> Iterator[str]:
    """Provide a PEM file for the ``ssl`` module, which loads keys by path only.

    A file that OpenSSL can read is used in place. Any other input (UTF-16, a pipe) is converted,
    and provided by `pem_copy`. ``pem`` is the converted content, if the caller has read the file.

    Raises:
        InputError, OSError: As for `read_pem`.
    """
    name, pem = expand_path(path), pem or read_pem(path)
    if os.path.isfile(name) and read_bytes(name, PEM_BYTES_MAX).replace(b"\r\n", b"\n") == pem:
        yield name
    else:
        with pem_copy(pem) as copy:
            yield copy


@contextmanager
def pem_copy(pem: bytes) -> Iterator[str]:
    """Provide content as a file: in memory if possible, else in a private temporary directory."""
    with ExitStack() as stack:
        if hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):
            descriptor = os.memfd_create("pem")
            stack.callback(os.close, descriptor)
            copy = f"/proc/self/fd/{descriptor}"
        else:
            import tempfile

            copy = os.path.join(stack.enter_context(tempfile.TemporaryDirectory()), "copy.pem")
        with open(copy, "wb") as file:
            file.write(pem)
        yield copy


def is_der(content: bytes) -> bool:
    """Whether content starts like a binary certificate or key: with a long ASN.1 sequence."""
    return content[:2] in (b"0\x81", b"0\x82", b"0\x83")


def normalize_pem(content: bytes, source: str) -> bytes:
    """Convert PEM to UTF-8 with LF line ends, and undo the damage of pasting.

    Environment variables and configuration files indent lines, escape their ends, or join them.

    Raises:
        InputError: The content has no PEM block.
    """
    pem = b"".join(with_lf(to_utf8((content,), source)))
    if b"-----BEGIN " not in pem:
        raise InputError(source, "has no certificate or key in PEM format (no -----BEGIN line)")
    pem = re.sub(rb"(\\r)?\\n", b"\n", pem).replace("\N{NO-BREAK SPACE}".encode(), b" ")
    pem = re.sub(rb"----- ?(?=-----BEGIN )", b"-----\n", pem)
    return _BLOCK.sub(_rewrap, b"\n".join(line.strip() for line in pem.split(b"\n")))


def _rewrap(block: re.Match[bytes]) -> bytes:
    begin, body, end = block.groups()
    return b"\n".join((begin, *re.findall(rb".{1,64}", b"".join(body.split())), end))
