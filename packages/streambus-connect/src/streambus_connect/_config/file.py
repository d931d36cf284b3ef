"""Splits the configuration file into sections. Imports no plugin, so the supervisor stays small."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from streambus_client.errors import InputError
from streambus_client.inputs.documents import parse_toml
from streambus_client.inputs.paths import expand_path
from streambus_client.inputs.text import read_text
from streambus_client.runtime.paths import is_file
from streambus_connect.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Sequence

Kind = Literal["source", "sink"]
_KINDS: dict[str, Kind] = {"sources": "source", "sinks": "sink"}


@dataclass(frozen=True, slots=True)
class Section:
    """One connector as the file describes it; its variables are not expanded yet."""

    kind: Kind
    name: str
    folder: str
    table: dict[str, Any] = field(repr=False)

    def __str__(self) -> str:
        return f"{self.kind}s.{self.name}"

    def referenced_files(self) -> dict[str, bytes]:
        """The current content of each regular file that a ``${file:PATH}`` names."""
        contents, text = {}, json.dumps(self.table, ensure_ascii=False, default=str)
        for name in re.findall(r"\$\{file:([^}]*)\}", text):
            with suppress(OSError, RuntimeError):  # loading the connector reports it
                if is_file(path := self.folder / Path(name).expanduser()):
                    contents[name] = path.read_bytes()
        return contents


def _serve_followers(sections: list[Section]) -> None:
    """Sinks that remove rows need the snapshots that a position of 0.8.0 omits by default."""
    sinks = [each.table for each in sections if each.kind == "sink"]
    if any(each.get("follow_migrations") or each.get("remove_truncated_rows") for each in sinks):
        for each in sections:
            if (each.kind, each.table.get("type")) == ("source", "postgres"):
                each.table.setdefault("snapshot_on_change", True)


def read_sections(path: str | Path, names: Sequence[str] = ()) -> list[Section]:
    """Read the named connectors of a file, or all of them.

    Raises:
        ConfigError: The file is unreadable or invalid, or lacks one of the names.
    """
    try:
        document = parse_toml(read_text(path), str(path))
    except (OSError, InputError) as error:
        raise ConfigError("the configuration", f"cannot be read: {error}") from error
    file = Path(expand_path(path)).absolute()
    folder = str(file.parent if is_file(file) else Path.cwd())
    sections: dict[str, Section] = {}
    for heading, tables in document.items():
        if heading not in _KINDS or not isinstance(tables, dict):
            raise ConfigError(
                heading, "is unexpected", remedy="use [sources.NAME] and [sinks.NAME]"
            )
        for name, table in tables.items():
            key = f"{heading}.{name}"
            if not isinstance(table, dict):
                raise ConfigError(
                    key, "is outside a connector", remedy=f"put it under [{heading}.NAME]"
                )
            if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,199}", name):
                raise ConfigError(
                    key, "has an invalid name", remedy="use letters, digits and . _ -"
                )
            if name in sections:
                raise ConfigError(
                    key, f"has the same name as {sections[name]}", remedy="rename one"
                )
            sections[name] = Section(_KINDS[heading], name, folder, table)
    if not sections:
        raise ConfigError(
            str(path), "has no connector", remedy="add [sources.NAME] or [sinks.NAME]"
        )
    for name in names:
        if name not in sections:
            raise ConfigError(name, f"is not in {path}, which has {', '.join(sections)}")
    _serve_followers(list(sections.values()))
    return [each for each in sections.values() if not names or each.name in names]
