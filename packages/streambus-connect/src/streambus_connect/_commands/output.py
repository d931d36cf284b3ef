"""The output and the exit codes of the commands, as in every ``streambus`` command."""

from __future__ import annotations

import json
import os
import shlex
from contextlib import contextmanager
from enum import StrEnum
from typing import TYPE_CHECKING, Any

import typer

from streambus_client.inputs.paths import expand_path
from streambus_connect.errors import ConfigError, ConnectError, OutageError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

DEFAULT_BROKERS = "127.0.0.1:9092"
FAILED, USAGE, UNREACHABLE, PARTLY_DONE, CHECK_FAILED = 1, 2, 3, 7, 8


class Output(StrEnum):
    """The output format."""

    table = "table"
    json = "json"
    jsonl = "jsonl"

    def write(self, rows: list[dict[str, Any]], lines: Iterable[str]) -> None:
        """Write the rows as JSON, or the lines without characters that control a terminal."""
        if self is not Output.table:
            lines = [json.dumps(rows, indent=2)] if self is Output.json else map(json.dumps, rows)
        for line in lines:
            print("".join(each if each.isprintable() or each in "\n\t" else "?" for each in line))


def _cell(value: object) -> str:
    return "-" if value in (None, "") else str(value)


def table(rows: list[dict[str, Any]]) -> list[str]:
    """Format rows that have the same keys."""
    cells = [[name.upper() for name in rows[0]]]
    cells += [list(map(_cell, row.values())) for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return ["  ".join(map(str.ljust, line, widths)).rstrip() for line in cells]


def print_message(text: object) -> None:
    """Write to stderr, so that stdout holds only data."""
    typer.echo(f"streambus: {text}", err=True)


def command_arguments(file: str, brokers: str) -> str:
    """The arguments with which a suggested command works in any folder."""
    cluster = [] if brokers == DEFAULT_BROKERS else ["-b", brokers]
    return shlex.join([*cluster, file if file == "-" else os.path.abspath(expand_path(file))])


@contextmanager
def exit_on_error() -> Iterator[None]:
    """Turn a connector's error into a message and an exit code."""
    try:
        yield
    except ConnectError as error:
        print_message(error)
        code = UNREACHABLE if isinstance(error, OutageError) else FAILED
        raise typer.Exit(USAGE if isinstance(error, ConfigError) else code) from None
