"""Expands user-supplied paths, reads files, pipes and stdin, and syncs files."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, TypeAlias

from streambus_client.errors import InputError
from streambus_client.runtime.system import fsync as fsync  # 0.10.0's siblings import it here

if TYPE_CHECKING:
    from collections.abc import Generator

AnyPath: TypeAlias = "str | os.PathLike[str]"

STDIN = "-"
FILE_BYTES_MAX = 1024 * 1024
"""The default size limit of a file that is read whole."""
_CHUNK_BYTES = 1024 * 1024


def expand_path(path: AnyPath) -> str:
    """Check a path, and replace a leading ``~`` with the home directory.

    A path that exists with a literal ``~`` is returned unchanged, because the user may have data
    there.

    Raises:
        InputError: The path is empty, or contains a character that no file name can have.
    """
    text = os.fsdecode(path)
    if not text:
        raise InputError("the path", "is empty")
    try:
        is_valid = b"\0" not in os.fsencode(text)
    except UnicodeEncodeError:
        is_valid = False
    if not is_valid:
        raise InputError(repr(text), "contains a character that is invalid in a path")
    if text.startswith("~") and not os.path.lexists(text):
        return os.path.expanduser(text)
    return text


def resolve_existing(path: AnyPath) -> str | None:
    """Return a path's absolute form without symbolic links; None if it does not exist."""
    resolved = os.path.realpath(expand_path(path))
    return resolved if os.path.exists(resolved) else None


def source_name(path: AnyPath) -> str:
    """Return the name by which messages refer to an input path."""
    text = os.fsdecode(path)
    return "standard input" if text == STDIN else text


def check_readable(path: AnyPath) -> None:
    """Fail early on a path that `read_chunks` could not open.

    A named pipe is not opened: closing it again would disconnect its writer.

    Raises:
        InputError: The path is invalid.
        OSError: The file is missing, is a directory, or may not be read.
    """
    import stat

    name = expand_path(path)
    if name != STDIN and not stat.S_ISFIFO(os.stat(name).st_mode):
        open(name, "rb").close()


def read_chunks(path: AnyPath) -> Generator[bytes]:
    """Yield the bytes of a file, a pipe or standard input (``-``) as they arrive.

    Raises:
        InputError: The path is invalid.
        OSError: The file cannot be read; ``filename`` names it.
    """
    name = expand_path(path)
    target = sys.stdin.fileno() if name == STDIN else name
    try:
        with open(target, "rb", buffering=0, closefd=name != STDIN) as file:
            while chunk := os.read(file.fileno(), _CHUNK_BYTES):
                yield chunk
    except OSError as error:
        if error.errno is not None and not isinstance(error.filename, str):
            error.filename = source_name(name)
        raise


def read_bytes(path: AnyPath, bytes_max: int = FILE_BYTES_MAX) -> bytes:
    """Read a whole file, pipe or standard input; stop as soon as it exceeds ``bytes_max``.

    Raises:
        InputError: The path is invalid, or the content is too large.
        OSError: The file cannot be read.
    """
    content = bytearray()
    for chunk in read_chunks(path):
        content += chunk
        if len(content) > bytes_max:
            raise too_large(source_name(path), bytes_max)
    return bytes(content)


def too_large(source: str, bytes_max: int) -> InputError:
    """Build the error for input that exceeds its size limit."""
    for unit, size in (("MiB", 1024 * 1024), ("KiB", 1024)):
        if bytes_max % size == 0:
            return InputError(source, f"is larger than {bytes_max // size} {unit}")
    return InputError(source, f"is larger than {bytes_max} bytes")
