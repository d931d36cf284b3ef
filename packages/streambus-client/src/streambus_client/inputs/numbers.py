"""Which JSON numbers a double holds. Data frames and the lake sinks choose their types by it."""

from __future__ import annotations

from decimal import Decimal, InvalidOperation

EXACT_MAX = 2**53
"""A double represents every integer up to this magnitude."""
DOUBLE_DIGITS = 15
"""A double keeps every decimal number with this many digits."""


def prints_as(number: float, text: str) -> bool:
    """Whether a float gives a JSON number back, when it is printed with as many digits.

    So ``0.1`` stands for ``0.10000000000000001``, which C's ``%.17g`` writes for it.
    """
    try:
        value = Decimal(text)
    except InvalidOperation:  # the exponent is too large even for a Decimal
        return False
    if Decimal(repr(number)) == value:
        return True
    digits = len(bytes(value.as_tuple().digits).rstrip(b"\0"))
    return Decimal(f"{number:.{digits}g}") == value
