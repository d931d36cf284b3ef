"""``streambus-migrate``, which ``streambus migrate`` loads too: the list of its commands.

A command imports its machinery only when it runs, so the help appears at once.
"""

from __future__ import annotations

import typer

from streambus_migrate import changing, converting, describing, moving, securing

app = typer.Typer(
    name="migrate",
    help="Move from Apache Kafka to StreamBus.",
    no_args_is_help=True,
    add_completion=False,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
)
for command in (
    converting.config,
    moving.plan,
    moving.topics,
    moving.copy,
    moving.verify,
    changing.groups,
    changing.status,
    changing.cutover,
    changing.dual_write,
    changing.rollback,
    describing.schemas,
    securing.acls,
    securing.users,
):
    app.command()(command)


def main() -> None:
    """Run ``streambus-migrate``."""
    app(prog_name="streambus-migrate")
