"""The commands of ``streambus connect``.

Each imports its module when it is called, so that the supervisor loads no client and no plugin.
"""

from typing import Annotated

import typer

from streambus_client.inputs import options
from streambus_connect._commands.output import DEFAULT_BROKERS, Output, exit_on_error

app = typer.Typer(no_args_is_help=True, help="Run connectors to databases, files and webhooks.")

_File = Annotated[str, typer.Argument(metavar="FILE", help="The connectors' TOML file.")]
_Names = Annotated[
    list[str] | None, typer.Argument(metavar="[NAME]...", help="Only these connectors.")
]
_Brokers = Annotated[
    str,
    typer.Option(
        *("--brokers", "-b"),
        envvar="STREAMBUS_BROKERS",
        metavar="HOST:PORT,...",
        help="Bootstrap brokers.",
    ),
]
_Output = Annotated[
    Output, typer.Option("--output", "-o", metavar="table|json|jsonl", help="Output format.")
]
_Timeout = Annotated[
    float,
    typer.Option(parser=options.seconds(0.1), metavar="SECONDS", help="Time to wait for brokers."),
]
_StallTimeout = Annotated[
    float,
    typer.Option(parser=options.seconds(1), metavar="SECONDS", help="Restart a stalled task."),
]


@app.command()
def run(
    file: _File,
    names: _Names = None,
    http: Annotated[
        str | None, typer.Option(metavar="[HOST:]PORT", help="Serve health and metrics.")
    ] = None,
    stall_timeout: _StallTimeout = 600,
    brokers: _Brokers = DEFAULT_BROKERS,
) -> int:
    """Run connectors until SIGTERM. Further copies add failover and sink capacity.

    SIGHUP reads the file again, and restarts only the failed and the changed connectors.
    """
    from streambus_connect._commands.running import run_connectors

    with exit_on_error():
        return run_connectors(file, names or [], brokers, http, stall_timeout)


@app.command()
def check(
    file: _File,
    names: _Names = None,
    output: _Output = Output.table,
    brokers: _Brokers = DEFAULT_BROKERS,
    timeout: _Timeout = 10,
) -> int:
    """Test settings, grants and external systems, and print remedies. Changes nothing."""
    from streambus_connect._commands.checks import check_connectors
    from streambus_connect._commands.session import Session

    with exit_on_error(), Session(file, names or [], brokers, timeout) as session:
        return check_connectors(session, output)


@app.command()
def status(
    file: _File,
    names: _Names = None,
    output: _Output = Output.table,
    brokers: _Brokers = DEFAULT_BROKERS,
    timeout: _Timeout = 10,
) -> None:
    """Show each task's owner, state, lag, snapshot, retained WAL and last error."""
    from streambus_connect._commands.session import Session
    from streambus_connect._commands.statuses import show_statuses

    with exit_on_error(), Session(file, names or [], brokers, timeout) as session:
        show_statuses(session, output)


@app.command()
def verify(
    file: _File,
    names: _Names = None,
    table: Annotated[
        list[str] | None,
        typer.Option("--table", metavar="SCHEMA.TABLE", help="Only these tables; may contain *."),
    ] = None,
    repair: Annotated[bool, typer.Option("--repair", help="Copy differing rows again.")] = False,
    ignore_extra: Annotated[
        bool, typer.Option("--ignore-extra", help="Accept rows that only a copy has.")
    ] = False,
    keys: Annotated[
        int, typer.Option(min=0, metavar="COUNT", help="Differing keys to name for each copy.")
    ] = 100,
    wait: Annotated[
        float,
        typer.Option(parser=options.seconds(0), metavar="SECONDS", help="Time to wait for lag."),
    ] = 300,
    output: _Output = Output.table,
    brokers: _Brokers = DEFAULT_BROKERS,
    timeout: _Timeout = 10,
) -> int:
    """Compare PostgreSQL tables with their sql and delta copies, while both are written.

    Exits with 0 if they are equal, 8 if one differs, and 7 if one could not be verified.
    """
    from streambus_connect._commands.session import Session
    from streambus_connect._commands.verification import VerifyCommand

    command = VerifyCommand(names or [], table or [], repair, ignore_extra, keys, wait)
    with exit_on_error(), Session(file, [], brokers, timeout) as session:
        return command.run(session, output)


@app.command()
def sequences(
    file: _File,
    name: Annotated[str, typer.Argument(metavar="NAME", help="A sql sink.")],
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the change.")] = False,
    output: _Output = Output.table,
    brokers: _Brokers = DEFAULT_BROKERS,
    timeout: _Timeout = 10,
) -> int:
    """Advance the sequences of a sql sink's tables, so that an application can move to them."""
    from streambus_connect._commands.sequences import set_sequences
    from streambus_connect._commands.session import Session

    with exit_on_error(), Session(file, [], brokers, timeout) as session:
        return set_sequences(session, name, output, dry_run=dry_run)


@app.command()
def reset(
    file: _File,
    name: Annotated[str, typer.Argument(metavar="NAME", help="A stopped or failed connector.")],
    tables: Annotated[
        list[str] | None, typer.Argument(metavar="[TABLE]...", help="For --snapshot. [all]")
    ] = None,
    to: Annotated[
        str | None,
        typer.Option(metavar="PLACE", help="earliest or latest; for a sink also OFFSET or @TIME."),
    ] = None,
    topic: Annotated[
        list[str] | None,
        typer.Option("--topic", "-t", metavar="TOPIC[:PARTITION]", help="Sink: reset only these."),
    ] = None,
    snapshot: Annotated[bool, typer.Option("--snapshot", help="Source: copy tables.")] = False,
    drop: Annotated[bool, typer.Option("--drop-slot", help="Source: release its WAL.")] = False,
    gap: Annotated[bool, typer.Option("--accept-gap", help="Accept lost data.")] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not prompt.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the change.")] = False,
    output: _Output = Output.table,
    brokers: _Brokers = DEFAULT_BROKERS,
    timeout: _Timeout = 10,
) -> None:
    """Move a connector's position, request a snapshot, or drop a replication slot."""
    from streambus_connect._commands.resets import ResetCommand
    from streambus_connect._commands.session import Session

    if (to is not None) + snapshot + drop + gap != 1:
        raise typer.BadParameter("pass one of --to, --snapshot, --accept-gap and --drop-slot")
    if tables and not snapshot:
        raise typer.BadParameter(f"unexpected argument {tables[0]!r}; only --snapshot takes tables")
    with exit_on_error(), Session(file, [name], brokers, timeout) as session:
        ResetCommand(to, topic or [], snapshot, gap, tables or [], yes, dry_run).run(
            session, output
        )
