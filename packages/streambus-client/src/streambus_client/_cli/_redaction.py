"""Redacts secrets and record data from text that will be shared. Performs no I/O.

Doubtful text is redacted, because the recipient of a diagnostic archive can ask for missing
details.
"""

from __future__ import annotations

import re

LEFT_OUT = "(left out)"
_WORDS = "password|passwd|secret|token|credential|authorization|(?:api|access|account)_?key|private"
_NAMES = rf"[\w.-]*(?:{_WORDS})[\w.-]*"
_VALUE = r"""(?:"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|\([^)]*\)|[^\s,;}\]]+)"""
_RULES = (
    # A key or certificate, even if a log line has escaped its line breaks as \n.
    (re.compile(r"-----BEGIN [^-]+-----.*?(?:-----END [^-]+-----|\Z)", re.DOTALL), LEFT_OUT),
    (re.compile(r"(?i)\b(basic|bearer)\s+[\w.+/=~-]{6,}"), rf"\1 {LEFT_OUT}"),
    (re.compile(rf"(?i)(\b{_NAMES}[\"']?\s*[:=]\s*){_VALUE}"), rf'\1"{LEFT_OUT}"'),
    (re.compile(rf"(?i)(--{_NAMES}\s+){_VALUE}"), rf"\1{LEFT_OUT}"),
    (re.compile(r"(\w+://)[^/\s:@\"']*:[^/\s@\"']*@"), rf"\1{LEFT_OUT}@"),
    (re.compile(r"(\w+://[^\s?\"']*\?)[^\s\"']+"), rf"\1{LEFT_OUT}"),  # may hold a signature
    # Python bytes literals, which may contain record data.
    (re.compile(r"""\bb(?:'(?:[^'\\]|\\.)*'|\\?"(?:[^"\\]|\\.)*?\\?")"""), f"b{LEFT_OUT}"),
)
_RANDOM = re.compile(r"[A-Za-z0-9+/_=.-]{32,}")


def redact(text: str) -> str:
    """Replace anything that may be a secret, or a part of a record."""
    for pattern, instead in _RULES:
        text = pattern.sub(instead, text)
    return _RANDOM.sub(_unless_words, text)


def _unless_words(found: re.Match[str]) -> str:
    """Redact a long token that looks random; keep readable ones, such as paths and metric names."""
    word = found.group()
    pieces = re.split(r"[/_.=-]", word)
    random = any(
        len(piece) >= 20 and re.search(r"\d", piece) and re.search(r"[A-Za-z]", piece)
        for piece in pieces
    )
    return LEFT_OUT if random else word
