"""The command that converts Kafka Connect's connectors, using `streambus_migrate.connectors`."""

from __future__ import annotations

from typing import Annotated

import typer

from streambus_client.inputs import options
from streambus_migrate.commands.config import ReportFormat, check_output_name, show
from streambus_migrate.commands.terminal import (
    EXIT_OK,
    EXIT_PARTIAL,
    OutputFormat,
    print_message,
    write_atomically,
)
from streambus_migrate.errors import MigrateError


def connectors(
    origins: Annotated[
        list[str], typer.Argument(metavar="FILE|URL", help="Files, or a worker's REST API.")
    ],
    output: Annotated[
        str | None,
        typer.Option(parser=options.optional_path, metavar="FILE", help="The TOML file to write."),
    ] = None,
    worker: Annotated[
        str | None, typer.Option(metavar="FILE", help="The worker's settings, for its converters.")
    ] = None,
    names: Annotated[
        list[str] | None,
        typer.Option("--name", metavar="NAME", help="Convert only this connector."),
    ] = None,
    changes: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="KEY=VALUE", help="Change a key first; KEY= removes it."),
    ] = None,
    positions: Annotated[
        bool, typer.Option("--positions", help="Continue where the stopped connectors ended.")
    ] = False,
    output_format: ReportFormat = OutputFormat.TABLE,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Overwrite the output file.")] = False,
) -> None:
    """Convert Kafka Connect's connectors for `streambus connect`.

    Reads properties, JSON, Strimzi resources or a worker, and reports the outcome for each key.
    Exits with 7 if a connector must stay on Kafka Connect, or will behave differently.
    """
    from streambus_migrate.connectors import conversion, inputs, report

    if positions and not all("://" in each for each in origins):
        raise typer.BadParameter("--positions needs the worker's URL instead of a file")
    if not all("=" in each for each in changes or ()):
        raise typer.BadParameter("--set takes KEY=VALUE")
    try:
        check_output_name(output)
        defaults, found = inputs.read_worker_file(worker) if worker else {}, []
        for origin in origins:
            if "://" in origin:
                found += inputs.read_worker(origin, names or (), positions=positions)
            else:
                found += inputs.read_file(origin, print_message)
        found = [each for each in found if not names or each.name in names]
        if (absent := set(names or ()) - {each.name for each in found}) or not found:
            raise typer.BadParameter(f"there is no connector {', '.join(sorted(absent))}".strip())
        pairs = dict(each.split("=", 1) for each in changes or ())
        for key in pairs:
            if sum(each.startswith(f"{key}=") for each in changes or ()) > 1:
                options.warn_of_repeat(key)
        drafts = conversion.convert_all(found, defaults, pairs)
        count = sum(not each.refusals for each in drafts)
        if output and count:
            write_atomically(output, report.as_toml(drafts), overwrite=yes)
    except MigrateError as error:
        print_message(f"streambus-migrate: {error}")
        raise typer.Exit(error.exit_code) from error
    show(results := list(map(report.as_conversion, drafts)), output_format)
    for line in (line for each in drafts for line in report.summary(each)):
        print_message(line)
    written = output if output and count else "nothing"
    print_message(f"converted {count} of {len(drafts)}; wrote {written}")
    raise typer.Exit(EXIT_OK if all(each.complete for _, each in results) else EXIT_PARTIAL)
