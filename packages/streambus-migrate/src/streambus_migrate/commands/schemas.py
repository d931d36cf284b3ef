"""The command that migrates schemas."""

from __future__ import annotations

from contextlib import closing
from typing import Annotated

import typer

from streambus_migrate.commands.terminal import print_message
from streambus_migrate.errors import MigrateError


def schemas(
    source: Annotated[str, typer.Option("--from", metavar="URL", help="The registry to read.")],
    target: Annotated[str, typer.Option("--to", metavar="URL", help="The registry to write.")],
) -> None:
    """Copy schemas between registries with Confluent's REST API.

    Ids, versions, references, rules, metadata, deleted versions and configuration are copied and
    compared. The command is safe to repeat. Nothing is written if an id belongs to a different
    schema in the target.
    """
    from streambus_migrate.schemas.copier import copy_schemas
    from streambus_migrate.schemas.registry import Registry

    try:
        with closing(Registry(source)) as one, closing(Registry(target)) as other:
            copied, count = copy_schemas(one, other)
    except MigrateError as error:
        print_message(f"streambus migrate: {error}")
        raise typer.Exit(error.exit_code) from error
    print_message(f"{copied} versions of schemas copied; all {count} are the same on both sides")
