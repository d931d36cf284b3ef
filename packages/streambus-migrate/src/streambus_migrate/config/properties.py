r"""Read Kafka configuration: Java ``.properties``, ``kafka-configs --describe``, or a startup log.

Rules:

- Every entry is kept, in order, with its line; duplicates too. The converter resolves duplicates.
- ``.properties`` is read as Java reads it (and so Kafka): ISO-8859-1, ``=``, ``:`` or white space
  after the key, lines continued by a backslash, ``\\uXXXX``. A malformed Unicode escape is an
  error, as in Java.
- Sizes are bounded before anything is parsed.

Source: java.util.Properties.load(InputStream), which Kafka's start scripts reach through
Utils.loadProps; the describe format is printed by kafka.admin.ConfigCommand.
"""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import javaproperties

from streambus_client.errors import InputError
from streambus_client.inputs import paths
from streambus_client.inputs.text import to_utf8
from streambus_migrate.errors import NotPropertiesError, UnreadableFileError

if TYPE_CHECKING:
    from streambus_migrate.config.rules import Disposition
    from streambus_migrate.config.values import Value

BYTE_ORDER_MARK = BOM_UTF8.decode("latin-1")
FILE_BYTES_MAX = 256 * 1024  # Kafka's own longest sample has 8 KiB
CONTINUATION_BYTES_MAX = 32 * 1024 * 1024
"""The limit on bytes scanned to join continuation lines; each line rescans the preceding text.
The limit allows about 1,000 continued lines of certificates, but not a large file that consists of
continuation lines.
"""
EXIT_NOT_FOUND, EXIT_NOT_ALLOWED, EXIT_USAGE = 5, 4, 2

_DESCRIBE_HEADING = re.compile(
    r"^(?:Dynamic|Static|Default|All|Quota)?\s*configs? for (?:the )?(?:default )?"
    r"(?P<type>[\w-]+?)s?(?: (?P<name>\S+))?(?: in the entire cluster)? are:?\s*$",
    re.IGNORECASE,
)
_DESCRIBE_ENTRY = re.compile(
    r"^\s+(?P<key>[\w.\-]+)=(?P<value>.*?) sensitive=(?P<sensitive>true|false) synonyms=\{.*\}\s*$"
)
_KIND_OF_ENTITY = {"topic": "topic", "broker": "server"}
_KIND_OF_CLASS = {"Kafka": "server", "Producer": "producer", "Consumer": "consumer"}
LOG_HEADING = re.compile(r"\b(Kafka|Producer|Consumer)Config values:[ \t]*$", re.MULTILINE)
_LOG_ENTRY = re.compile(r"(?:\S+ +\|)?\s*([\w.-]+) =(.*)")  # Compose prefixes "service |"


@dataclass(frozen=True, slots=True)
class Entry:
    """One key with its value, as written.

    Attributes:
        line: Number of the line on which it begins, from 1.
        key: The unescaped key; Java allows it to be empty.
        value: The unescaped value; trailing white space is kept, as Java keeps it.
        hidden: True if the input marks the value as sensitive.
        unset: True if Kafka printed ``null`` because the key has no value.
    """

    line: int
    key: str
    value: str
    hidden: bool = False
    unset: bool = False


@dataclass(frozen=True, slots=True)
class Note:
    """The outcome for a resource's field that is not a Kafka setting; see `conversion.Finding`."""

    line: int
    key: str
    fate: Disposition
    reason: str
    given: str | None = None


@dataclass(frozen=True, slots=True)
class Section:
    """The configuration entries of one broker, topic or client.

    Attributes:
        name: The entity's name, as in ``kafka-configs --describe``; empty for a properties file.
        kind: ``server`` or ``topic`` if the input states the kind, else None.
        entries: The entries in file order, duplicates included.
        ignored: Lines that are neither entries nor comments: ``(line, why)``.
        unneeded: Variables that configure a container image, not Kafka: ``(line, name)``.
        notes: The other fields of a Kubernetes resource.
        brokers: The number of brokers, if the input describes a whole cluster; 0 if it omits them.
        creation: A topic's ``name``, ``partitions`` and ``replication_factor``, where stated.
    """

    name: str
    kind: str | None
    entries: tuple[Entry, ...]
    ignored: tuple[tuple[int, str], ...] = ()
    unneeded: tuple[tuple[int, str], ...] = ()
    notes: tuple[Note, ...] = ()
    brokers: int | None = None
    creation: dict[str, Value] = field(default_factory=dict)


def read_bytes(path: str, bytes_max: int = FILE_BYTES_MAX) -> bytes:
    """Read a whole file; UTF-16 is converted to UTF-8.

    A UTF-8 byte order mark is kept: Kafka reads it as part of the first key, and the converter
    reports that.

    Raises:
        UnreadableFileError: The file does not exist, is a directory, or may not be read.
        NotPropertiesError: The file is larger than ``bytes_max``.
    """
    try:
        content = paths.read_bytes(path, bytes_max)
        return content if content.startswith(BOM_UTF8) else b"".join(to_utf8((content,), path))
    except IsADirectoryError as exc:
        raise UnreadableFileError(path, "is a directory; name the files", EXIT_USAGE) from exc
    except FileNotFoundError as exc:
        raise UnreadableFileError(path, "does not exist", EXIT_NOT_FOUND) from exc
    except PermissionError as exc:
        raise UnreadableFileError(path, "is not readable by this user", EXIT_NOT_ALLOWED) from exc
    except OSError as exc:
        raise UnreadableFileError(path, f"cannot be read: {exc}", 1) from exc
    except InputError as exc:
        raise NotPropertiesError(path, exc.problem) from exc


def parse(path: str, content: bytes) -> list[Section]:
    r"""Parse configuration text into sections; a properties file is one section.

    Args:
        path: The file's path, used only in error messages.
        content: The bytes of the file.

    Raises:
        NotPropertiesError: The content is binary or UTF-16, or has a broken ``\\u`` escape.
    """
    if b"\0" in content:
        problem = "is not a properties file: it holds NUL bytes (UTF-16?); save it as ISO-8859-1"
        raise NotPropertiesError(path, problem)
    if re.match(rb"\s*[#!]|[ \t]*[\r\n]", content.removeprefix(BOM_UTF8)):
        content = content.removeprefix(BOM_UTF8)  # harmless before a comment or blank line
    lines = [line.decode("latin-1") for line in content.removeprefix(BOM_UTF8).splitlines()]
    if any(_DESCRIBE_HEADING.match(line) or _DESCRIBE_ENTRY.match(line) for line in lines):
        return _parse_description(lines)
    return [Section("", None, tuple(_parse_properties(path, content)))]


def parse_log(content: bytes) -> list[Section]:
    """Return a section for each distinct list of settings that a Java broker or client logged.

    Source: AbstractConfig.logAll, which prints lists in brackets and secrets as ``[hidden]``.
    """
    found: list[tuple[int, str, list[Entry]]] = []
    in_list = False
    for number, raw in enumerate(content.splitlines(), 1):
        line = raw.decode(errors="replace")
        if heading := LOG_HEADING.search(line):
            found.append((number, _KIND_OF_CLASS[heading[1]], []))
            in_list = True
        elif in_list and (match := _LOG_ENTRY.match(line)):
            text = match[2].strip()
            value = text[1:-1] if text.startswith("[") and text.endswith("]") else text
            found[-1][2].append(Entry(number, match[1], value, text == "[hidden]", text == "null"))
        elif line.rstrip().endswith(("values:", "Config)")):  # other output may interrupt a list
            in_list = False
    distinct = {
        tuple((it.key, it.value) for it in entries): Section(f"line {start}", kind, tuple(entries))
        for start, kind, entries in found
        if entries
    }
    return list(distinct.values())


def _parse_properties(path: str, content: bytes) -> list[Entry]:
    entries: list[Entry] = []
    line = 1
    _check_continuations(path, content)
    try:
        for element in javaproperties.parse(content):
            if isinstance(element, javaproperties.KeyValue):
                entries.append(Entry(line, element.key, element.value))
            line += _line_count(element.source)
    except javaproperties.InvalidUEscapeError as exc:
        problem = "a \\u that is not followed by four hexadecimal digits; Java rejects the file too"
        raise NotPropertiesError(path, problem, line) from exc
    return entries


def _check_continuations(path: str, content: bytes) -> None:
    joined = cost = 0
    for number, line in enumerate(content.splitlines(), 1):
        joined += len(line)
        cost += joined
        if (len(line) - len(line.rstrip(b"\\"))) % 2 == 0:
            joined = 0
        if joined and cost > CONTINUATION_BYTES_MAX:
            problem = "too many lines are joined by backslashes; no Kafka setting is that long"
            raise NotPropertiesError(path, problem, number)


def _line_count(source: str) -> int:
    return source.count("\n") + source.count("\r") - source.count("\r\n")


def _parse_description(lines: list[str]) -> list[Section]:
    """Split the output of ``kafka-configs --describe`` into one section per heading.

    Lines before the first heading form a section of their own.

    Kafka prints ``null`` for a secret value; such an entry is marked hidden.
    """
    found: list[tuple[str, str | None, list[Entry], list[tuple[int, str]]]] = [("", None, [], [])]
    for number, line in enumerate(lines, 1):
        if heading := _DESCRIBE_HEADING.match(line):
            entity = heading["type"].lower()
            name = " ".join(filter(None, [entity, heading["name"]]))
            found.append((name, _KIND_OF_ENTITY.get(entity), [], []))
        elif entry := _DESCRIBE_ENTRY.match(line):
            hidden = entry["sensitive"] == "true"
            unset = entry["value"] == "null" and not hidden
            found[-1][2].append(Entry(number, entry["key"], entry["value"], hidden, unset))
        elif line.strip():
            found[-1][3].append((number, "is neither a heading nor 'key=value sensitive=…'"))
    return [
        Section(name, kind, tuple(entries), tuple(ignored))
        for name, kind, entries, ignored in found
        if name or entries or ignored
    ]
