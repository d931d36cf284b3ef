"""Parses integers, durations and sizes, and formats sizes. It performs no I/O.

Parsing is exact, so no value is changed by floating point. A result may be negative: each
caller checks its own range.
"""

from __future__ import annotations

import re

from streambus_client.errors import InputError

_SECOND_NS = 10**9
_DURATION_NS = {
    name: size
    for names, size in (
        ("ns", 1),
        ("us µs μs", 10**3),
        ("ms msec millis millisecond milliseconds", 10**6),
        ("s sec secs second seconds", _SECOND_NS),
        ("m min mins minute minutes", 60 * _SECOND_NS),
        ("h hr hrs hour hours", 3_600 * _SECOND_NS),
        ("d day days", 86_400 * _SECOND_NS),
        ("w week weeks", 604_800 * _SECOND_NS),
    )
    for name in names.split()
}
_SIZE_BYTES = {"b": 1, "byte": 1, "bytes": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("kmgtp", 1)
    for suffix, base in (("b", 1000), ("ib", 1024), ("i", 1024))
}
_LENGTH_MAX = 100
_NUMBER = r"(?:\d+(?:_\d+)*(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d{1,2})?"
_PART = rf"({_NUMBER}) ?([^\W\d_]+) ?"
_ISO_DURATION = r"P(?:([\d.]+)W)?(?:([\d.]+)D)?(?:T(?:([\d.]+)H)?(?:([\d.]+)M)?(?:([\d.]+)S)?)?"
_DURATIONS = "write 500ms, 90s, 1h30m, 7d or 2w"
_SIZES = "write 4096, 64KiB, 1.5GiB or 20MB"


def normalize(text: str) -> str:
    """Trim a user-supplied value, and convert its spaces, digits and minus signs to ASCII.

    Raises:
        InputError: The text is longer than any number or time.
    """
    plain = " ".join(text.split())
    if len(plain) > _LENGTH_MAX:
        raise invalid(text, f"is longer than {_LENGTH_MAX} characters")
    if plain.isascii():
        return plain
    plain = plain.replace("\N{MINUS SIGN}", "-")
    return "".join(str(int(each)) if each.isdecimal() else each for each in plain)


def invalid(text: str, problem: str, remedy: str = "") -> InputError:
    """Build the error for an invalid user-supplied value."""
    return InputError(repr(text if len(text) <= 60 else text[:60] + "..."), problem, remedy)


def parse_integer(text: str) -> int:
    """Read an integer without a unit: ``1000``, ``1_000``, ``1e3``, ``-1``.

    Raises:
        InputError: The text is not an integer.
    """
    sign, rest = _split_sign(text)
    return sign * _integer(text, rest, "is not an integer")


def parse_size(text: str) -> int:
    """Read a size in bytes: ``4096``, ``1.5GiB``, ``10Gi`` (powers of 1024), ``20MB`` (of 1000).

    Raises:
        InputError: The text is not a size, or its unit is ambiguous, as in ``10M``.
    """
    sign, rest = _split_sign(text)
    part = re.fullmatch(_PART, rest)
    if part is None:
        return sign * _integer(text, rest, "is not a size", _SIZES)
    number, unit = part.groups()
    factor = _SIZE_BYTES.get(unit.lower())
    if factor is not None:
        return sign * _rounded(text, *_scaled(number, factor), "byte")
    if f"{unit.lower()}ib" in _SIZE_BYTES:
        stem = number + unit.upper()
        raise invalid(text, "is ambiguous", f"write {stem}iB (powers of 1024) or {stem}B (of 1000)")
    raise invalid(text, f"has an unknown unit {unit!r}", _SIZES)


def parse_duration_ms(text: str, *, needs_unit: bool = False) -> int:
    """Read a duration in milliseconds: ``250``, ``90s``, ``1h30m``, ``2 weeks``, ``PT5M``.

    Args:
        text: The duration; a number without a unit is milliseconds.
        needs_unit: Whether to refuse a number without a unit.

    Raises:
        InputError: The text is not a duration, or its unit has no fixed length (a month, for
            example).
    """
    sign, rest = _split_sign(text)
    if re.fullmatch(_NUMBER, rest) and not needs_unit:
        return sign * _integer(text, rest, "is not a whole number of milliseconds", _DURATIONS)
    return sign * _rounded(text, _duration_ns(text, rest), _DURATION_NS["ms"], "millisecond")


def parse_duration_s(text: str) -> float:
    """Read a duration as `parse_duration_ms` does, in seconds; a bare number is seconds.

    Raises:
        InputError: The text is not a duration.
    """
    sign, rest = _split_sign(text)
    if re.fullmatch(_NUMBER, rest):
        return sign * float(rest)
    return sign * _duration_ns(text, rest) / _SECOND_NS


def _split_sign(text: str) -> tuple[int, str]:
    plain = normalize(text)
    if re.search(r"\d,\d", plain):
        raise invalid(text, "has an ambiguous comma", "write 1500 or 1.5")
    if plain.startswith(("+", "-")):
        return (-1 if plain[0] == "-" else 1), plain[1:]
    return 1, plain


def _integer(text: str, number: str, problem: str, remedy: str = "") -> int:
    if re.fullmatch(r"[1-9]\d{0,2}(?:\.\d{3})+", number):
        raise invalid(text, "is ambiguous", "write it without a thousands separator or decimals")
    if re.fullmatch(_NUMBER, number):
        numerator, denominator = _scaled(number, 1)
        if numerator % denominator == 0:
            return numerator // denominator
    raise invalid(text, problem, remedy)


def _scaled(number: str, factor: int) -> tuple[int, int]:
    """Multiply a decimal number by a factor; return numerator and denominator."""
    mantissa, _, exponent = number.lower().replace("_", "").partition("e")
    whole, _, decimals = mantissa.partition(".")
    power = int(exponent or 0) - len(decimals)
    return int(whole + decimals) * factor * 10 ** max(power, 0), 10 ** max(-power, 0)


def _rounded(text: str, numerator: int, denominator: int, unit: str) -> int:
    if 0 < numerator < denominator:  # 0 has a special meaning in many settings
        raise invalid(text, f"is less than one {unit}")
    return (2 * numerator + denominator) // (2 * denominator)


def _duration_ns(text: str, rest: str) -> int:
    if iso := re.fullmatch(_ISO_DURATION, rest):
        pairs = zip(iso.groups(), "wdhms", strict=True)
        rest = "".join(number + unit for number, unit in pairs if number)
    if not re.fullmatch(f"(?>{_PART})+", rest):
        raise invalid(text, "is not a duration", _DURATIONS)
    total_ns = 0
    for number, unit in re.findall(_PART, rest):
        if unit == "M":
            raise invalid(
                text, "is ambiguous: M may mean minutes or months", "write m, or days as d"
            )
        if unit.lower() not in _DURATION_NS:
            raise invalid(text, f"has an unknown unit {unit!r}", _DURATIONS)
        numerator, denominator = _scaled(number, _DURATION_NS[unit.lower()])
        total_ns += -(-numerator // denominator)
    return total_ns


def format_size(size_bytes: int) -> str:
    """Write a number of bytes for display."""
    size = float(size_bytes)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if abs(size) < 1024:
            return f"{size:.0f} {unit}" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1024
    return f"{size:.1f} TiB"
