"""Regular expressions sent by Kafka clients, in RE2 syntax (KIP-848).

RE2 matches in linear time. Python's `re` backtracks, so one pattern could block the broker.
"""

from __future__ import annotations

LENGTH_MAX = 20_000
"""The maximum length of a pattern, in characters."""
_MEMORY_BYTES_MAX = 1 << 20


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
        import re2  # most brokers never need it

        if len(text) > LENGTH_MAX:
            raise PatternError(f"{text[:50]!r} is too large: at most {LENGTH_MAX} characters")
        options = re2.Options()
        options.max_mem = _MEMORY_BYTES_MAX
        options.never_capture = True
        options.log_errors = False
        try:
            self._compiled = re2.compile(text, options)
        except (re2.error, UnicodeError) as exc:
            raise PatternError(f"{text[:50]!r} is not a valid RE2 pattern: {exc}") from exc
        re2.purge()  # its cache would keep every client's patterns in memory

    def matches(self, name: str) -> bool:
        """Whether the whole name matches."""
        return self._compiled.fullmatch(name) is not None
