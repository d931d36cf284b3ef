"""Redacts secrets and record data from text that will be shared. Performs no I/O.

Doubtful text is redacted, because the recipient of a diagnostic archive can ask for missing
details.
"""

from __future__ import annotations

import re

REDACTED = "(left out)"
_WORDS = "password|passwd|secret|token|credential|authorization|(?:api|access|account)_?key|private"
_NAMES = rf"[\w.-]*(?:{_WORDS})[\w.-]*"
_VALUE = r"""(?:"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|\([^)]*\)|[^\s,;}\]]+)"""
_RULES = (
    # A key or certificate, even if a log line has escaped its line breaks as \n.
    (re.compile(r"-----BEGIN [^-]+-----.*?(?:-----END [^-]+-----|\Z)", re.DOTALL), REDACTED),
    (re.compile(r"(?i)\b(basic|bearer)\s+[\w.+/=~-]{6,}"), rf"\1 {REDACTED}"),
    (re.compile(rf"(?i)(\b{_NAMES}[\"']?\s*[:=]\s*){_VALUE}"), rf'\1"{REDACTED}"'),
    (re.compile(rf"(?i)(--{_NAMES}\s+){_VALUE}"), rf"\1{REDACTED}"),
    (re.compile(r"(\w+://)[^/\s:@\"']*:[^/\s@\"']*@"), rf"\1{REDACTED}@"),
    (re.compile(r"(\w+://[^\s?\"']*\?)[^\s\"']+"), rf"\1{REDACTED}"),  # may hold a signature
    # Python bytes literals, which may contain record data.
    (re.compile(r"""\bb(?:'(?:[^'\\]|\\.)*'|\\?"(?:[^"\\]|\\.)*?\\?")"""), f"b{REDACTED}"),
)
_RANDOM = re.compile(r"[A-Za-z0-9+/_=.-]{32,}")


def redact(text: str) -> str:
    """Replace anything that may be a secret, or a part of a record."""
    for pattern, replacement in _RULES:
        text = pattern.sub(replacement, text)
    return _RANDOM.sub(_redact_if_random, text)


def _redact_if_random(found: re.Match[str]) -> str:
    """Redact a long token that looks random; keep readable ones, such as paths and metric names."""
    word = found.group()
    pieces = re.split(r"[/_.=-]", word)
    random = any(
        len(piece) >= 20 and re.search(r"\d", piece) and re.search(r"[A-Za-z]", piece)
        for piece in pieces
    )
    return REDACTED if random else word
