"""Finds the secrets among a connector's settings, and removes them from text. Pure."""

from __future__ import annotations

import json
import re
from functools import lru_cache
from typing import TYPE_CHECKING
from urllib.parse import unquote

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

_SECRET_NAME = re.compile(
    r"(?i)passw|secret|token|credential|authorization|signature"
    r"|(api|access|account|private|master|sas).?key"
)
_URL_PASSWORD = re.compile(r"://[^/:]*:(.+)@", re.DOTALL)
_PARAMETER = re.compile(r"\b(\w+)\s*=\s*(?='((?:[^'\\]|\\.)*)'|([^\s&]+))")
_URL_NAMES = re.compile(r"postgres\w*://(?:([^:@/]*).*@)?([^:/]*)[^/]*/?([^?]*)", re.DOTALL)
_PASSWORD_IN_TEXT = re.compile(r"(://[^\s/:@]*:)[^\s/@]+(?=@)|(\bpassword='?)[^\s'\"]+")
_OWN_WORDS = ("streambus", "connect", "postgres", "password")
_SHORT = 8
"""A shorter secret is replaced only as a whole word, so that messages stay readable."""


def find_secrets(name: str, value: object, *, is_secret: bool = False) -> Iterator[str]:
    """Yield values with a secret's name, and passwords in URLs and connection strings."""
    is_secret = is_secret or _SECRET_NAME.search(name) is not None
    if isinstance(value, dict):
        for key, each in value.items():
            yield from find_secrets(key, each, is_secret=is_secret)
    elif isinstance(value, list):
        for each in value:
            yield from find_secrets(name, each, is_secret=is_secret)
    elif isinstance(value, str):
        if is_secret:
            yield value
            yield re.sub(r"(?i)^(basic|bearer) ", "", value)
            if url := re.match(r"(?i)https?://[^/?]*([^#]{2,})?", value):  # a webhook's token
                pieces = re.split(r"[/?&=]", target := url[1] or "")
                yield from (target, *(each for each in pieces if len(each) >= _SHORT))
        for password in _URL_PASSWORD.findall(value):
            yield password
            # A parser takes the pieces around an unescaped delimiter for a host, port or path.
            yield from re.split(r"[@/?#:,]", password)
        for key, quoted, plain in _PARAMETER.findall(value):
            if _SECRET_NAME.search(key):
                yield from {quoted or plain, *plain.split(",")}  # commas may separate hosts


def without_names(secrets: set[str], name: str, table: dict[str, object]) -> set[str]:
    """Drop the secrets that equal a public name, as in ``postgresql://shop:shop@db/shop``.

    Replacing the name would reveal the password, and spoil the remedies that contain the name.
    """
    url = str(table.get("url"))
    names = {name, *_OWN_WORDS}
    names.update(re.findall(r"[\w-]+", str([table.get("topics", ""), table.get("tables", "")])))
    login = {x or y for key, x, y in _PARAMETER.findall(url) if key in ("user", "host", "dbname")}
    if parts := _URL_NAMES.match(url):
        login.update(parts.groups())
    names |= login.intersection(find_secrets("", table))  # not a variable in the wrong place
    return secrets - names


def _escaped(character: str) -> str:
    """A pattern for a character as it is, and as URLs, HTML, JSON and Python write it."""
    if character.isascii() and character.isalnum():
        return character
    forms = {
        "+" if character == " " else character,
        "%" + character.encode(errors="replace").hex("%"),
        f"\\u{ord(character):04x}",
        json.dumps(character)[1:-1],
        ascii(character)[1:-1],
    }
    choices = "|".join(map(re.escape, sorted(forms | {character}, key=len, reverse=True)))
    return rf"(?i:&#?\w+;|\\{{0,3}}(?:{choices}))"


@lru_cache(maxsize=1024)
def _pattern(secret: str) -> re.Pattern[str]:
    pattern = "".join(map(_escaped, secret))
    return re.compile(rf"(?<!\w){pattern}(?!\w)" if len(secret) < _SHORT else f"(?i){pattern}")


def redact(text: str, secrets: Iterable[str]) -> str:
    """Replace the secrets in a text, also where they are escaped, and any other password."""
    forms = {form.strip() for each in secrets for form in (each, unquote(each))}
    for form in sorted(forms, key=len, reverse=True):
        if len(form) > 1:  # a header's value "1" is not the 1 of an address or a partition
            text = _pattern(form).sub("***", text)
    return _PASSWORD_IN_TEXT.sub(r"\1\2***", text).encode(errors="backslashreplace").decode()
