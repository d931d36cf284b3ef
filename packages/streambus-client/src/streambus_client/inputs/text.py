"""Reads text files in the encodings and line endings that editors and shells produce.

Text is UTF-8, UTF-16 or UTF-32. A byte order mark selects the encoding and is not part of the text.
Legacy encodings such as Windows-1252 cannot be told apart, so they are refused, not guessed.
"""

from __future__ import annotations

import codecs
from itertools import chain
from typing import TYPE_CHECKING

from streambus_client.errors import InputError
from streambus_client.inputs.paths import (
    FILE_BYTES_MAX,
    STDIN,
    read_bytes,
    read_chunks,
    source_name,
    too_large,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from streambus_client.inputs.paths import AnyPath

UTF_8 = "utf-8"
_BOMS = (  # UTF-32 first: its little-endian mark starts with that of UTF-16
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
    (codecs.BOM_UTF8, UTF_8),
)
_HEAD_BYTES = 4
# Without a byte order mark, the positions of zero bytes identify the encoding (RFC 4627, section
# 3).
_ENCODINGS_WITHOUT_BOM: dict[tuple[bool, ...], str] = {
    (False, True, False, True): "utf-16-le",
    (True, False, True, False): "utf-16-be",
    (False, True, True, True): "utf-32-le",
    (True, True, True, False): "utf-32-be",
}


def detect_encoding(head: bytes) -> tuple[str, int]:
    """Detect a file's encoding from its first bytes; also return the byte order mark's length."""
    for bom, encoding in _BOMS:
        if head.startswith(bom):
            return encoding, len(bom)
    zeros = tuple(byte == 0 for byte in head[:_HEAD_BYTES])
    return _ENCODINGS_WITHOUT_BOM.get(zeros, UTF_8), 0


def to_utf8(chunks: Iterable[bytes], source: str) -> Iterator[bytes]:
    """Drop the byte order mark of a stream, and convert UTF-16 and UTF-32 to UTF-8.

    All other bytes pass unchanged and unchecked.

    Raises:
        InputError: The stream starts as UTF-16 or UTF-32, and is not valid in that encoding.
    """
    rest, head = iter(chunks), b""
    for chunk in rest:
        head += chunk
        if len(head) >= _HEAD_BYTES or b"\n" in head:  # do not block after a short first line
            break
    encoding, bom_bytes = detect_encoding(head)
    content = chain((head[bom_bytes:],), rest)
    if encoding == UTF_8:
        yield from content
        return
    try:
        for text in codecs.iterdecode(content, encoding):
            yield text.encode()
    except UnicodeDecodeError as error:
        problem = f"starts as {encoding.upper()}, but is not valid text: {error.reason}"
        raise InputError(source, problem) from None


def with_lf(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Convert the line ends CRLF and CR of a stream to LF."""
    after_cr = False
    for chunk in filter(None, chunks):
        fresh = chunk.removeprefix(b"\n") if after_cr else chunk
        after_cr = chunk.endswith(b"\r")
        yield fresh.replace(b"\r\n", b"\n").replace(b"\r", b"\n")


def decode_text(content: bytes, source: str) -> str:
    """Decode a whole file; its line ends become LF.

    Raises:
        InputError: The content is binary, or in a legacy encoding.
    """
    return _decode(b"".join(with_lf(to_utf8((content,), source))), source)


def read_text(path: AnyPath, bytes_max: int = FILE_BYTES_MAX) -> str:
    """Read a text file, a pipe or standard input (``-``); its line ends become LF.

    Raises:
        InputError: The content is too large, binary, or in a legacy encoding.
        OSError: The file cannot be read.
    """
    return decode_text(read_bytes(path, bytes_max), source_name(path))


def read_secret(path: AnyPath) -> str:
    """Read a file with one value, such as a password, without the line ends that follow it.

    Spaces are part of the value. Standard input is read up to its first line end.

    Raises:
        InputError: The value is empty, or the content is not text.
        OSError: The file cannot be read.
    """
    secret = _first_line() if path == STDIN else read_text(path).rstrip("\n")
    if not secret:
        raise InputError(source_name(path), "is empty")
    return secret


def _first_line() -> str:
    source, line = source_name(STDIN), b""
    for chunk in with_lf(to_utf8(read_chunks(STDIN), source)):
        part, end, _ = chunk.partition(b"\n")
        line += part
        if len(line) > FILE_BYTES_MAX:
            raise too_large(source, FILE_BYTES_MAX)
        if end:
            break
    return _decode(line, source)


def _decode(content: bytes, source: str) -> str:
    if b"\0" in content:
        raise InputError(source, "is not text in UTF-8: it contains NUL bytes")
    try:
        return content.decode()
    except UnicodeDecodeError as error:  # the byte is not shown: it may be part of a secret
        line = content.count(b"\n", 0, error.start) + 1
        raise InputError(source, f"is not text in UTF-8 (line {line}); save it as UTF-8") from None
