"""Decodes text in the client, for the encodings in which the server stores undefined characters.

The server would end a stream at such a character. Python's EUC codecs map some characters
differently and lack others, so those codecs are built from the server's own conversion.
"""

from __future__ import annotations

import codecs
import re
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

_CODECS = {
    "SQL_ASCII": "utf-8",
    "LATIN3": "iso8859-3",
    **{f"ISO_8859_{each}": f"iso8859-{each}" for each in (6, 7, 8)},
    **{f"WIN{each}": f"cp{each}" for each in (874, *range(1250, 1259))},
}
_PLANES = {
    "EUC_CN": [""],
    "EUC_KR": [""],
    "EUC_JP": ["", "8f"],
    "EUC_JIS_2004": ["", "8f"],
    "EUC_TW": ["", *(f"8ea{each}" for each in range(1, 8))],
}
"""The bytes that can precede the last two of a character."""
# Where two codes have one character, the code that the server converts it to comes last.
_CHARACTERS = """
    SET LOCAL statement_timeout = 0; SET LOCAL search_path = pg_catalog;
    DO $$ DECLARE code bytea; utf8 bytea; pair text; pairs text[]; aliases text[]; BEGIN
        FOR code IN SELECT decode(plane || to_hex(high) || to_hex(low), 'hex')
            FROM unnest(ARRAY{planes}) plane, generate_series(142, 254) high,
                generate_series(161, 254) low WHERE high NOT BETWEEN 143 AND 160
        LOOP BEGIN
            utf8 := convert(code, '{encoding}', 'UTF8');
            pair := encode(code, 'hex') || ':' || encode(utf8, 'hex');
            IF convert(utf8, 'UTF8', '{encoding}') = code THEN pairs := array_append(pairs, pair);
            ELSE aliases := array_append(aliases, pair); END IF;
        EXCEPTION WHEN data_exception THEN NULL; END; END LOOP;
        PERFORM set_config('streambus.characters', array_to_string(aliases || pairs, ' '), true);
    END $$; SELECT current_setting('streambus.characters')
"""


def _euc_codec(planes: list[str], characters: dict[bytes, str]) -> codecs.CodecInfo:
    """Undefined characters always become surrogates, and back."""
    prefixes = b"|".join(map(bytes.fromhex, reversed(planes)))
    split = re.compile(rb"[\0-\x7f]+|(?:%b)..?" % prefixes, re.DOTALL).findall
    codes = {text: code for code, text in characters.items()}
    split_text = re.compile("|".join([*(x for x in codes if len(x) > 1), "."]), re.DOTALL).findall

    def decode(data: Any, _errors: str = "strict", /) -> tuple[str, int]:
        parts = (characters.get(x) or x.decode("ascii", "surrogateescape") for x in split(data))
        return "".join(parts), len(data)

    def encode(text: str, _errors: str = "strict", /) -> tuple[bytes, int]:
        parts = (codes.get(x) or x.encode("ascii", "surrogateescape") for x in split_text(text))
        return b"".join(parts), len(text)

    return codecs.CodecInfo(encode, decode)


def client_codec(encoding: str, execute: Callable[[str], list[str]]) -> str | None:
    """Python's name for a database's encoding; None if the server can convert all its text."""
    if encoding in _PLANES and encoding not in _CODECS:
        [found] = execute(_CHARACTERS.format(encoding=encoding, planes=_PLANES[encoding]))
        pairs = (map(bytes.fromhex, each.split(":")) for each in found.split())
        codec = _euc_codec(_PLANES[encoding], {code: text.decode() for code, text in pairs})
        name = f"postgres_{encoding.lower()}"
        codecs.register({name: codec}.get)
        _CODECS[encoding] = name
    return _CODECS.get(encoding)
