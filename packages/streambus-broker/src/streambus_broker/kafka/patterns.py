"""Regular expressions sent by Kafka clients, in RE2 syntax (KIP-848).

Python's `re` backtracks, so one pattern could block the broker, and RE2 has no wheels for musl.
Rust's regex engine also matches in linear time, and jsonschema-rs offers it with a memory limit.
This module translates the syntax in which the two engines differ.
"""

from __future__ import annotations

import re
from functools import lru_cache

LENGTH_MAX = 20_000
"""The maximum length of a pattern, in characters."""
_MEMORY_BYTES_MAX = 4 << 20
_REPEATS_MAX = 1_000
_FOLDED_RANGES_MAX = 32
"""Under ``(?i)``, each large range of Unicode takes milliseconds to compile."""

_SET = r"\\[dswDSW]|\\[pP](?:\{\^?\w{1,40}\}|\w)"
_CHARACTER = r"\\x\{[0-9a-fA-F]+\}|\\x[0-9a-fA-F]{2}|\\[0-7]{2,3}|\\.|."
_CLASS_ITEM = re.compile(rf"(?s)(\[:\^?\w+:\]|{_SET})|({_CHARACTER})(?:-(?!\])({_CHARACTER}))?")
_COUNT = r"(?:0|[1-9][0-9]{0,8})"
_TOKEN = re.compile(
    r"(?s)\\Q(?P<quoted>.*?)(?:\\E|\Z)"
    r"|(?P<class>\[\^?)"
    rf"|(?P<repeat>(?:[*+?]|\{{{_COUNT}(?:,{_COUNT}?)?\}})\??)"
    r"|(?P<group>\((?:\?P?<\w+>|(?!\?)))"
    r"|(?P<flags>\(\?[imsU-]*[:)])|(?P<end>\))|(?P<dot>\.)|(?P<same>[|^$]|\\[Az])"
    rf"|(?P<set>{_SET}|\\[bBC])"
    rf"|(?P<character>(?!\()(?:{_CHARACTER}))"
)
_ASCII_SETS = {
    "alnum": "0-9A-Za-z", "alpha": "A-Za-z", "ascii": r"\x00-\x7f", "blank": r"\t ",
    "cntrl": r"\x00-\x1f\x7f", "digit": "0-9", "graph": "!-~", "lower": "a-z", "print": " -~",
    "punct": r"!-/:-@\x5b-`{-~", "space": r"\t-\r ", "upper": "A-Z", "word": "0-9A-Za-z_",
    "xdigit": "0-9A-Fa-f", r"\d": "0-9", r"\s": r"\t\n\f\r ", r"\w": "0-9A-Za-z_",
}  # fmt: skip
_NOT_ASCII = r"\x{80}-\x{17e}\x{180}-\x{2129}\x{212b}-\x{10ffff}"
"""Leaves out the long s and the Kelvin sign, which would match ``s`` and ``k`` under ``(?i)``."""
_DOT, _ANY = r"[^\n]", r"(?:[^\n]|\n)"
_SPECIAL = {r"\b": r"(?-u:\b)", r"\B": r"(?-u:\B)", r"\C": _ANY}
_CONTROLS = {"a": 7, "t": 9, "n": 10, "v": 11, "f": 12, "r": 13}


class PatternError(ValueError):
    """A pattern is invalid or too large."""


class Pattern:
    """A compiled pattern.

    Args:
        text: The regular expression.

    Raises:
        PatternError: The pattern is invalid or too large.
    """

    def __init__(self, text: str) -> None:
        import jsonschema_rs  # most brokers never need it

        if len(text) > LENGTH_MAX:
            raise PatternError(f"{text[:50]!r} is too large: at most {LENGTH_MAX} characters")
        engine = jsonschema_rs.RegexOptions(size_limit=_MEMORY_BYTES_MAX, dfa_size_limit=1 << 20)
        try:
            schema = {"pattern": rf"\A(?:{_translate(text)})\z"}
            self._compiled = jsonschema_rs.Draft202012Validator(schema, pattern_options=engine)
        except jsonschema_rs.ValidationError as exc:
            raise PatternError(f"{text[:50]!r} is not a valid RE2 pattern, or too large") from exc
        except ValueError as exc:
            raise PatternError(f"{text[:50]!r} is not a valid RE2 pattern: {exc}") from exc

    def matches(self, name: str) -> bool:
        """Whether the whole name matches."""
        return self._compiled.is_valid(name)


def _translate(text: str) -> str:
    """Rewrite a pattern in Rust's syntax, or raise `ValueError`."""
    parts, position, previous = [], 0, None
    dots = [_DOT]  # for each open group; jsonschema-rs ignores the flag s
    while position < len(text):
        token = _TOKEN.match(text, position)
        if token is None:
            raise ValueError(f"unsupported group at character {position + 1}")
        part, position = token[0], token.end()
        match token.lastgroup:
            case "quoted":
                part = "".join(_literal(ord(each)) for each in token["quoted"])
            case "class":
                items, position = _class_items(text, position)
                part += f"{items}]"
            case "repeat":
                count = max(map(int, re.findall("[0-9]+", part)), default=0)
                if previous == "repeat" or count > _REPEATS_MAX:
                    raise ValueError(f"invalid repetition {part}")
            case "group":
                part = "(?:"
                dots.append(dots[-1])
            case "flags":
                if part.endswith(":"):
                    dots.append(dots[-1])
                if "s" in part:
                    dots[-1] = _DOT if "s" in part.partition("-")[2] else _ANY
            case "end":
                dots.pop()
                if not dots:
                    raise ValueError("unexpected )")
            case "dot":
                part = dots[-1]
            case "set":
                part = _SPECIAL.get(part) or f"[{_set(part)}]"
            case "character":
                part = _character(part)
        parts.append(part)
        previous = token.lastgroup
    result = "".join(parts)
    large_ranges = re.findall(r"\\[pP]|-\\x\{(?:\w{5}|[3-9a-f]\w{3})", result)
    if len(large_ranges) > _FOLDED_RANGES_MAX and re.search(r"\(\?[msU]*i", result):
        raise ValueError("too many Unicode classes for (?i)")
    return result


def _class_items(text: str, position: int) -> tuple[str, int]:
    """Translate the inside of a character class; also return the position after its end."""
    parts = []
    while item := _CLASS_ITEM.match(text, position):
        named, *ends = item.groups()
        parts.append(_set(named) if named else "-".join(_character(end) for end in ends if end))
        position = item.end()
        if text.startswith("]", position):
            return "".join(parts), position + 1
    raise ValueError("missing ]")


@lru_cache
def _set(text: str) -> str:
    """Translate a named set of characters into the items of a class."""
    if text[1] in "pP":
        return f"\\{text[1].swapcase()}{{{text[4:]}" if "^" in text else text
    items = _ASCII_SETS.get(text.strip("[:^]") if text[0] == "[" else text.lower())
    if items is None:
        raise ValueError(f"unknown class {text}")
    if "^" not in text and not text.isupper():
        return items
    others = re.sub(f"[{items}]", "é", bytes(range(128)).decode()).split("é")
    ranges = (f"{_literal(ord(run[0]))}-{_literal(ord(run[-1]))}" for run in others if run)
    return "".join(ranges) + _NOT_ASCII


def _character(text: str) -> str:
    if not text.startswith("\\"):
        return _literal(ord(text))
    if (escaped := text[1:]) in _CONTROLS:
        return _literal(_CONTROLS[escaped])
    if re.fullmatch("x.+", escaped):
        return _literal(int(escaped.strip("x{}"), 16))
    if re.fullmatch("0|[0-7]{2,}", escaped):
        return _literal(int(escaped, 8))
    if not escaped or escaped.isalnum() or not escaped.isascii():
        raise ValueError(f"invalid escape {text}")
    return _literal(ord(escaped))


def _literal(code_point: int) -> str:
    """Escape any character: Rust gives a meaning to some that RE2 does not, such as ``&&``."""
    return f"\\x{{{code_point:x}}}"
