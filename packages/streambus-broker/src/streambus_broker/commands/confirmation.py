"""The confirmation prompt for commands that cannot be undone."""

from __future__ import annotations

import sys

import typer


def confirm(question: str, *, yes: bool) -> None:
    """Prompt for confirmation, unless ``yes`` is set.

    Raises:
        typer.BadParameter: Stdin is not a terminal.
        typer.Exit: The user declined.
    """
    if yes:
        return
    if not sys.stdin.isatty():
        raise typer.BadParameter(
            "cannot prompt: stdin is not a terminal; pass --yes", param_hint="--yes"
        )
    if not typer.confirm(question, err=True):
        raise typer.Exit(1)
