"""Parse the options of ``sasl.jaas.config``. Pure.

Source: Kafka's JaasConfig, which reads the text with java.io.StreamTokenizer.
"""

from __future__ import annotations

import re

from streambus_migrate.errors import AccessError

_SKIPPED = r"(?:\s|/\*.*?\*/|//[^\n]*)*+"
_VALUE = r""""(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|[^\s;"'\u201c\u201d]+"""
_NAME = r"""["']?([\w.$-]+)["']?"""
_MODULE = re.compile(rf"{_SKIPPED}[\w.$-]++{_SKIPPED}\w+", re.DOTALL)
_OPTION = re.compile(rf"{_SKIPPED}{_NAME}\s*=\s*({_VALUE})", re.DOTALL)
_END = re.compile(rf"{_SKIPPED};?{_SKIPPED}", re.DOTALL)
_ESCAPE = re.compile(r"\\(?:([0-3]?[0-7]{1,2})|(.))", re.DOTALL)
_CONTROLS = dict(zip("abfnrtv", "\a\b\f\n\r\t\v", strict=True))


def parse_jaas_options(text: str) -> dict[str, str]:
    """Return the options of a login module, such as ``username`` and ``password``.

    Raises:
        AccessError: The text is malformed. The message shows none of it, since it has a password.
    """
    module = _MODULE.match(text)
    options, at = {}, module.end() if module else 0
    while option := _OPTION.match(text, at):
        name, value = option.groups()
        options[name] = _ESCAPE.sub(_unescape, value[1:-1]) if value[0] in "\"'" else value
        at = option.end()
    if not _END.fullmatch(text, at):
        raise AccessError(
            f"sasl.jaas.config is malformed after character {at}; write it with straight quotes as"
            ' MODULE required username="NAME" password="SECRET";'
        )
    return options


def _unescape(escape: re.Match[str]) -> str:
    octal, character = escape.groups()
    return chr(int(octal, 8)) if octal else _CONTROLS.get(character, character)
