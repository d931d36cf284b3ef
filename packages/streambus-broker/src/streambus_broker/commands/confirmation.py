"""The question before a command that cannot be undone."""

from __future__ import annotations

import sys

import typer


def confirm(question: str, *, yes: bool) -> None:
    """Ask before anything is written.

    Raises:
        typer.BadParameter: There is no terminal on which to ask.
        typer.Exit: The answer was no.
    """
    if yes:
        return
    if not sys.stdin.isatty():
        raise typer.BadParameter(
            "cannot prompt: stdin is not a terminal; pass --yes", param_hint="--yes"
        )
    if not typer.confirm(question, err=True):
        raise typer.Exit(1)
