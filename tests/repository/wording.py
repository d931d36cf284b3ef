"""The rules of plain English that a program can check, in documents, docstrings and comments."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

SENTENCE_WORDS_MAX = 35  # the aim is 25; an enumeration may need more
PARAGRAPH_WORDS_MAX = 90
PHRASES = {
    r"(?i)\bwhoever\b": "name the subject: the leader, a follower, the caller",
    r"\banew\b(?!:)": "write 'again', or the field's verb: rejoin, rebuild, restart",
    r"^See the module\.": "state its purpose in one sentence",
}

_PROSE = re.compile(
    r'^ *r?"""(?P<docstring>(?s:.*?))"""'
    r'|"""(?s:.*?)"""|"(?:\\.|[^"\n])*"|\'(?:\\.|[^\'\n])*\''  # other strings are skipped
    r"|(?P<comment>#.*(?:\n *#.*)*)",
    re.MULTILINE,
)
_HIDDEN = re.compile(r"^ *```.*?^ *```|<!--.*?-->", re.MULTILINE | re.DOTALL)
_CODE = re.compile(r"`+[^`]*`+")
# A paragraph ends at an empty line, a list item, a table row, or an argument's entry.
_PARAGRAPH = re.compile(r"\S.*(?:\n(?! *(?:[-*|] |\d+\. )| {4,}[\w., ]+: ) *\S.*)*")
_DRAWING = re.compile(r"\S {3,}\S|>>>")
_SENTENCE_END = re.compile(r"[.?!][*)\"]*\s")


def wording_findings(path: Path, text: str) -> Iterator[str]:
    """Yield the hard-to-read passages of a Python or Markdown file, each with its remedy."""
    for start, prose in _prose(path, text):
        for paragraph in _PARAGRAPH.finditer(prose):
            if _DRAWING.search(paragraph[0]):
                continue
            for cell in _CODE.sub("code", paragraph[0]).split("|"):
                for fault in _faults(cell):
                    line = text.count("\n", 0, start) + prose.count("\n", 0, paragraph.start())
                    yield f"{path}:{line + 1}: {fault}"


def _prose(path: Path, text: str) -> Iterator[tuple[int, str]]:
    """Yield each run of prose with its position in the file."""
    if path.suffix == ".md":
        yield 0, _HIDDEN.sub(lambda hidden: "\n" * hidden[0].count("\n"), text)
        return
    for match in _PROSE.finditer(text):
        if match.lastgroup:
            yield match.start(), match[match.lastgroup].replace("#", "")


def _faults(paragraph: str) -> Iterator[str]:
    for pattern, remedy in PHRASES.items():
        if phrase := re.search(pattern, paragraph):
            yield f"{phrase[0]!r}; {remedy}"
    if (words := _count_words(paragraph)) > PARAGRAPH_WORDS_MAX:
        yield f"a paragraph of {words} words, at most {PARAGRAPH_WORDS_MAX}; divide it"
    for sentence in _SENTENCE_END.split(paragraph):
        if (words := _count_words(sentence)) > SENTENCE_WORDS_MAX:
            yield f"a sentence of {words} words, at most {SENTENCE_WORDS_MAX}; one fact a sentence"


def _count_words(text: str) -> int:
    return len(re.findall(r"\w\S*", text))
