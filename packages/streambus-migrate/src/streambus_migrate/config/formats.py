"""Detect a file's format. Pure.

Almost any text is a valid properties file, so a parser cannot tell that it was given another
format. The name and the shape of the lines decide before anything is parsed.
"""

from __future__ import annotations

import enum
import re
from codecs import BOM_UTF8

from streambus_migrate.config.properties import LOG_HEADING


class Format(enum.StrEnum):
    """A file format; the value completes the sentence "the file is …"."""

    PROPERTIES = "a properties file"
    VARIABLES = "an env file"
    YAML = "YAML or JSON"
    STARTUP_LOG = "a log without a list of settings"
    TOML = "TOML or INI"
    XML = "XML"
    LOGGING = "a logging configuration"
    TEMPLATE = "a template that is not rendered yet"
    OTHER = "a script or other text"


_SUFFIXES = {
    Format.YAML: (".yaml", ".yml", ".json"),
    Format.TOML: (".toml",),
    Format.OTHER: (".md", ".adoc", ".rst", ".java", ".py", ".tf", ".tfvars", ".hcl"),
}
_COMMENT_OR_LINE = re.compile(r"[ \t\f]*[#!].*|((?:\\[\s\S]|.)+)")
_PROPERTY = re.compile(r"^[a-z]+(?:\.[a-z]+)+[ \t]*=", re.MULTILINE)
_VARIABLE = re.compile(r"^[ \t]*(?:export[ \t]+)?KAFKA_\w+[ \t]*=", re.MULTILINE)
_YAML = re.compile(
    r"""^(?:---(?:\s|$)|-[ ]|apiVersion:|KAFKA_\w+:[ ]
        |([ \t]*)[\w"'./-]+[ ]*:[ \t]*(?:[|>&#].*)?\n\1[ \t-])  # a key that opens a block""",
    re.MULTILINE | re.VERBOSE,
)
_MARKS = {
    Format.TEMPLATE: re.compile(r"^[ \t]*(?:\{[{%]|<%)", re.MULTILINE),
    Format.XML: re.compile(r"\A\s*<[?!\w]"),
    Format.TOML: re.compile(r"^[ \t]*\[\[?[A-Za-z_][^\]\n]*\]\]?[ \t]*(?:#.*)?$", re.MULTILINE),
    Format.YAML: re.compile(r"\A\s*[{\[]"),
    Format.OTHER: re.compile(
        r"^(?:FROM \S|```|(?:\$ )?docker run |\w+ *= *<<-?\w+$|[^=\n]*\{[ \t]*$)", re.MULTILINE
    ),
}
_LOGGING_KEY = re.compile(r"\s*(?:log4j2?\.|appenders?\b|loggers?\b|rootLogger)")


def detect_format(name: str, content: bytes) -> Format:
    """Detect the format of a file, or of a ConfigMap's value."""
    for found, suffixes in _SUFFIXES.items():
        if name.lower().endswith(suffixes):
            return found
    text = b"\n".join(content.removeprefix(BOM_UTF8).splitlines()).decode("latin-1")
    lines = [each.replace("\\\n", "") for each in _COMMENT_OR_LINE.findall(text) if each.strip()]
    body = "\n".join(lines)
    if LOG_HEADING.search(body):
        return Format.STARTUP_LOG
    # YAML has properties only inside indented blocks.
    may_be_other = not _PROPERTY.search(body)
    if may_be_other and _YAML.search(body) and "synonyms={" not in body:
        return Format.YAML
    for found, mark in _MARKS.items():
        if mark.search(body):
            return found
    if may_be_other and _VARIABLE.search(body):
        return Format.VARIABLES
    if 2 * sum(bool(_LOGGING_KEY.match(line)) for line in lines) > len(lines):
        return Format.LOGGING
    return Format.OTHER if text.startswith("#!/") else Format.PROPERTIES
