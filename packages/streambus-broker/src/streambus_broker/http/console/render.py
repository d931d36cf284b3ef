"""Renders a record's bytes as collapsible JSON, text or hexadecimal. Pure.

Record contents are untrusted, and reach a page only as text. All markup is built with `markupsafe`,
which escapes interpolated values.
"""

from __future__ import annotations

import codecs
import json
import re
from enum import StrEnum
from typing import TYPE_CHECKING, Any

from markupsafe import Markup, escape

from streambus_client.inputs.exact_json import keep_members
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator

PREVIEW_CHARACTERS = 300
TEXT_BYTES_MAX = 64 * 1024
HEX_BYTES_MAX = 4 * 1024
JSON_BYTES_MAX = 512 * 1024
"""Larger values are shown as text, because parsing them would block the event loop."""
_NODES_MAX = 2000
_DEPTH_MAX = 60
_OPEN_DEPTH, _OPEN_ITEMS = 3, 30
_BLOCK = Markup('<pre class="{}" tabindex="0">{}</pre>')
"""The markup for a block of content; focusable, so that it can be scrolled with the keyboard."""
_LINE_BYTES = 16
_UNPRINTABLE = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]")
_SPACE = re.compile(r"\s+")
_HIDDEN = re.compile("[\u200e\u200f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")
"""Bidirectional control characters, and lone surrogates, which JSON allows but a page cannot
hold."""
_SHOWN_CONTROL = str.maketrans(
    {code: chr(0x2400 + code) for code in range(32) if code not in (9, 10)}
)


class DisplayFormat(StrEnum):
    """A display format for bytes."""

    JSON = "json"
    TEXT = "text"
    HEX = "hex"


class Preview(NamedTuple):
    """A key or value in one line of a list.

    Attributes:
        text: The text to show; never longer than `PREVIEW_CHARACTERS`.
        kind: The CSS class: ``text``, ``hex``, ``undecoded`` or ``null``.
        cut: Whether the text is truncated.
    """

    text: str
    kind: str
    cut: bool


def as_text(data: bytes, bytes_max: int = TEXT_BYTES_MAX) -> str | None:
    """Decode the start of the data as UTF-8; None if the data is binary."""
    head = data[:bytes_max]
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(head, final=len(data) <= len(head))
    except UnicodeDecodeError:
        return None
    return None if "\0" in text or len(_UNPRINTABLE.findall(text[:1000])) > 3 else text


def file_extension(data: bytes) -> str:
    """Choose the extension of a saved value by how the value begins and ends."""
    if as_text(data) is None:
        return "bin"
    ends = data[:100].lstrip()[:1] + data[-100:].rstrip()[-1:]
    return "json" if ends in (b"{}", b"[]") else "txt"


def preview(data: bytes | None, text: str | None = None, problem: str = "") -> Preview:
    """Render a one-line preview of the bytes, or of their decoded text.

    With a ``problem``, the preview says why the chosen format does not fit, and shows the bytes.
    """
    if data is None:
        return Preview("null", "null", cut=False)
    if problem:
        return Preview(f"{problem}: {data[:8].hex(' ')}", "undecoded", cut=len(data) > 8)
    if text is None:
        text = as_text(data, PREVIEW_CHARACTERS * 4)
    if text is None:
        return Preview(data[:24].hex(" "), "hex", cut=len(data) > 24)
    line = escape_controls(_SPACE.sub(" ", text))
    cut = len(line) > PREVIEW_CHARACTERS or len(data) > PREVIEW_CHARACTERS * 4
    return Preview(line[:PREVIEW_CHARACTERS], "text", cut)


def escape_controls(text: str) -> str:
    """Make control characters visible, so that no record can reverse or hide adjacent text."""
    return _HIDDEN.sub("\ufffd", text.translate(_SHOWN_CONTROL))


class RenderedValue(NamedTuple):
    """A key, value or header in full.

    Attributes:
        form: The display format.
        markup: The rendered HTML.
        forms: The display formats that apply to this data.
        shown_bytes: The number of bytes shown; None for all.
    """

    form: DisplayFormat
    markup: Markup
    forms: tuple[DisplayFormat, ...]
    shown_bytes: int | None = None


def render_value(
    data: bytes, wanted: DisplayFormat | None = None, text: str | None = None
) -> RenderedValue:
    """Show bytes in full.

    Args:
        data: The bytes.
        wanted: The display format; None to choose the most informative format.
        text: The bytes as their schema or the chosen format decodes them.
    """
    read = as_text(data) if text is None else text
    tree = None
    if len(data) <= JSON_BYTES_MAX and read is not None and wanted in (None, DisplayFormat.JSON):
        tree = render_json(text if text is not None else data)
    may_be_json = tree is not None or (
        read is not None and read.lstrip()[:1] in ("{", "[") and len(data) <= JSON_BYTES_MAX
    )
    forms = (
        (DisplayFormat.JSON,) * may_be_json
        + (DisplayFormat.TEXT,) * (read is not None)
        + (DisplayFormat.HEX,)
    )
    if tree is not None:
        return RenderedValue(DisplayFormat.JSON, tree, forms)
    if read is not None and wanted is not DisplayFormat.HEX:
        whole = len(data if text is None else text) <= TEXT_BYTES_MAX
        markup = _BLOCK.format("text", escape_controls(read[:TEXT_BYTES_MAX]))
        return RenderedValue(DisplayFormat.TEXT, markup, forms, None if whole else TEXT_BYTES_MAX)
    dump = "\n".join(_hex_lines(data[:HEX_BYTES_MAX]))
    whole = len(data) <= HEX_BYTES_MAX
    markup = _BLOCK.format("hex", dump)
    return RenderedValue(DisplayFormat.HEX, markup, forms, None if whole else HEX_BYTES_MAX)


def _hex_lines(data: bytes) -> Iterator[str]:
    for at in range(0, len(data), _LINE_BYTES):
        part = data[at : at + _LINE_BYTES]
        letters = "".join(chr(each) if 32 <= each < 127 else "·" for each in part)
        yield f"{at:06x}  {part[:8].hex(' '):23}  {part[8:].hex(' '):23}  {letters}"


# --- collapsible JSON ----------------------------------------------------------------------------


class _Number(str):
    """A number as it was written: ``1.10`` stays ``1.10``, and no digit of an id is lost."""

    __slots__ = ()


def render_json(data: str | bytes) -> Markup | None:
    """Render a JSON object or array as nested ``<details>`` elements; None for other data.

    Cost: at most `_NODES_MAX` entries are shown.
    """
    try:
        value = json.loads(
            data,
            parse_float=_Number,
            parse_int=_Number,
            parse_constant=_Number,
            object_pairs_hook=keep_members,
        )
    except ValueError, RecursionError:
        return None
    if not isinstance(value, dict | list):
        return None
    parts: list[Markup | str] = []
    _JsonRenderer(parts).add(value, 0)
    return Markup('<div class="json">{}</div>').format(Markup("").join(parts))


class _JsonRenderer:
    """Renders a JSON tree, up to the node limit."""

    def __init__(self, parts: list[Markup | str]) -> None:
        self._parts = parts
        self._left = _NODES_MAX

    def add(self, value: Any, depth: int) -> None:
        parts = self._parts
        if not isinstance(value, dict | list) or not value:
            parts.append(_leaf(value))
            return
        if depth >= _DEPTH_MAX:
            parts.append(Markup("<i>…</i>"))
            return
        is_open = (depth < _OPEN_DEPTH and len(value) <= _OPEN_ITEMS) or depth == 0
        brackets = "{}" if isinstance(value, dict) else "[]"
        parts.append(
            Markup("<details{}><summary>{} <small>{}</small></summary><ul>").format(
                Markup(" open") if is_open else "", brackets, len(value)
            )
        )
        pairs = value.items() if isinstance(value, dict) else enumerate(value)
        for count, (name, inner) in enumerate(pairs):
            if self._left <= 0:
                parts.append(Markup("<li><i>{} more</i></li>").format(len(value) - count))
                break
            self._left -= 1
            parts.append(Markup("<li><b>{}</b> ").format(escape_controls(str(name))))
            self.add(inner, depth + 1)
            parts.append(Markup("</li>"))
        parts.append(Markup("</ul></details>"))


def _leaf(value: Any) -> Markup:
    if isinstance(value, _Number):
        return Markup('<span class="n">{}</span>').format(str(value))
    if isinstance(value, str):
        return Markup('<span class="s">{}</span>').format(escape_controls(value))
    if value is None or isinstance(value, bool):
        word = {None: "null", True: "true", False: "false"}[value]
        return Markup('<span class="w">{}</span>').format(word)
    return escape("{}" if isinstance(value, dict) else "[]")
