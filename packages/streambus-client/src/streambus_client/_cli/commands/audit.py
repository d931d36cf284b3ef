"""``streambus audit``: read and verify the audit log."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any

import typer

from streambus_client._cli._admin import open_admin
from streambus_client._cli._lines import LINE_BYTES_MAX
from streambus_client._cli._options import DEFAULT_BROKERS, Brokers, Output, OutputOption, TimeoutS
from streambus_client._cli._output import write_rows
from streambus_client._cli._runner import print_message
from streambus_client.inputs import options
from streambus_client.inputs.paths import read_chunks, source_name, too_large
from streambus_protocol import AuditReader

EXIT_CHECK_FAILED = 8

app = typer.Typer(
    help="Read the audit log, and check it for tampering.",
    no_args_is_help=True,
    add_completion=False,
    rich_markup_mode=None,
)


@app.command(name="list")
def list_(
    last: Annotated[
        int, typer.Option("--last", "-n", min=1, metavar="COUNT", help="Number of entries to show.")
    ] = 50,
    who: Annotated[
        str, typer.Option(metavar="NAME", help="Show only entries of this user or broker.")
    ] = "",
    output: OutputOption = Output.table,
    brokers: Brokers = DEFAULT_BROKERS,
    timeout_s: TimeoutS = 30.0,
) -> None:
    """Show the latest logins, denied requests and changes on all brokers.

    The caller needs the grant 'audit'.
    """
    with open_admin(brokers, timeout_s) as admin:
        entries = admin.audit_log(last)
    chosen = [each for each in entries if who in ("", str(each.get("who", "")).partition(" ")[2])]
    if output is Output.table:
        write_rows([_row(each) for each in chosen], output)
    else:
        write_rows(chosen, output)


@app.command()
def verify(
    files: Annotated[
        list[Path] | None,
        typer.Argument(
            parser=options.path,
            metavar="[FILE]...",
            help="Copies of one broker's audit files to verify. [all brokers]",
        ),
    ] = None,
    output: OutputOption = Output.table,
    brokers: Brokers = DEFAULT_BROKERS,
    timeout_s: TimeoutS = 300.0,
) -> None:
    """Detect removed, modified, reordered or truncated entries.

    Exits with code 8 if there are any. The cluster records each broker's latest entry, so
    truncation at the end can be detected on the brokers, but not from files alone.
    """
    if files:
        reader = AuditReader()
        count = sum(
            1
            for each in sorted(files)
            for chunk in _read_line_chunks(each)
            for _ in reader.read(chunk)
        )
        found = [("files", count, tuple(reader.finish()))]
    else:
        with open_admin(brokers, timeout_s) as admin:
            found = [(f"broker {each[0]}", *each[1:]) for each in admin.verify_audit()]
    rows = [
        {"log": name, "entries": count, "problems": list(problems)}
        for name, count, problems in found
    ]
    write_rows(rows, output)
    if any(problems for _, _, problems in found):
        print_message("the audit log failed verification")
        raise typer.Exit(EXIT_CHECK_FAILED)


def _row(entry: dict[str, Any]) -> dict[str, Any]:
    """Format an entry as a table row: position, time, caller, and one column for the rest."""
    names = ("broker", "number", "time", "event", "who", "from")
    row = {name: entry.get(name) for name in names}
    row["time"] = str(row["time"])[:19].replace("T", " ")
    omitted = {*names, "what", "follows", "hash"}
    rest = {name: value for name, value in entry.items() if name not in omitted}
    details = json.dumps(rest, separators=(", ", ": ")) if rest else ""
    row["what"] = f"{entry.get('what', '')} {details}".strip()
    return row


def _read_line_chunks(path: Path) -> Iterator[bytes]:
    """Read a file in chunks of whole lines, without decoding: the hashes cover the exact bytes."""
    rest = b""
    for chunk in read_chunks(path):
        whole, newline, rest = (rest + chunk).rpartition(b"\n")
        if len(rest) > LINE_BYTES_MAX:
            raise too_large(f"a line of {source_name(path)}", LINE_BYTES_MAX)
        yield whole + newline
    yield rest
