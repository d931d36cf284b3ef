"""``streambus cluster``: inspect a cluster; ``_cluster_*`` have the other commands."""

from collections.abc import Iterable
from dataclasses import asdict
from typing import Annotated

import typer

from streambus_client import ClusterMember
from streambus_client._cli import _cluster_health as checking
from streambus_client._cli._admin import admin_of
from streambus_client._cli._copying import copy_facts, copy_rows, summary
from streambus_client._cli._options import (
    DEFAULT_BROKERS,
    Brokers,
    Output,
    OutputOption,
    Settings,
    TimeoutS,
    parse_settings,
)
from streambus_client._cli._output import (
    explained,
    typed,
    without_empty,
    write_one,
    write_rows,
)
from streambus_client._cli._running import say
from streambus_client._cli.commands import cluster_changes as changing
from streambus_client._cli.commands import upgrade as upgrading

app = typer.Typer(
    help="Show the cluster, check its health, and operate it.",
    no_args_is_help=True,
    add_completion=False,
    rich_markup_mode=None,
)


@app.command()
def info(
    output: OutputOption = Output.table,
    brokers: Brokers = DEFAULT_BROKERS,
    timeout_s: TimeoutS = 10.0,
) -> None:
    """Show brokers, controller and totals."""
    with admin_of(brokers, timeout_s) as admin:
        cluster = admin.cluster()
    members = [
        {
            "node_id": broker.node_id,
            "host": broker.host,
            "port": broker.port,
            "rack": broker.rack,
            "controller": broker.node_id == cluster.controller,
        }
        for broker in cluster.brokers
    ]
    totals: dict[str, object] = {
        "cluster_id": cluster.cluster_id,
        "controller": cluster.controller,
        "topics": cluster.topic_count,
        "partitions": cluster.partition_count,
        "offline": [str(where) for where in cluster.offline],
        "under_replicated": [str(where) for where in cluster.under_replicated],
    }
    if output is not Output.table:
        write_one({**totals, "brokers": members}, output)
        return
    write_one(totals, output)
    typer.echo()
    write_rows(members, output)


app.command()(checking.health)


@app.command()
def members(
    output: OutputOption = Output.table,
    brokers: Brokers = DEFAULT_BROKERS,
    timeout_s: TimeoutS = 10.0,
) -> None:
    """Show every broker, living or not.

    With its state, its role in the metadata quorum, and how many partitions it leads and holds. Its
    metadata lag, its rack and any pending change are shown if it has them.
    """
    with admin_of(brokers, timeout_s) as admin:
        described = admin.describe_cluster()
    if output is Output.table:
        write_rows(member_rows(described.members), output)
    else:
        write_rows([asdict(member) for member in described.members], output)


def member_rows(members: Iterable[ClusterMember]) -> list[dict[str, object]]:
    """Brokers for people, in 60 columns where nothing is out of the ordinary."""
    return without_empty(
        [
            {
                "node": each.node_id, "address": f"{each.host}:{each.port}", "rack": each.rack,
                "state": each.state, "role": each.role,
                "leads": each.leaders, "holds": each.replicas,
                "behind": each.metadata_lag if each.metadata_lag > 0 else None,
                "pending": each.pending,
                "replaced by": each.replaced_by if each.replaced_by >= 0 else None,
            }
            for each in members
        ]
    )  # fmt: skip


app.command()(checking.check)


@app.command()
def copies(
    output: OutputOption = Output.table,
    brokers: Brokers = DEFAULT_BROKERS,
    timeout_s: TimeoutS = 10.0,
) -> None:
    """Show how far copies of replicas are.

    Shows the progress, rate and remaining time of each replica that is being copied.
    """
    with admin_of(brokers, timeout_s) as admin:
        progress = admin.copy_progress()
    if output is not Output.table:
        facts = {**asdict(progress), "seconds_left": progress.seconds_left}
        write_one({**facts, "copies": copy_facts(progress.copies)}, output)
        return
    write_rows(copy_rows(progress.copies), output)
    say(summary(progress))


@app.command()
def settings(
    config: Settings = None,
    unset: Annotated[
        list[str] | None,
        typer.Option("--unset", metavar="NAME", help="Leave it to the brokers; repeatable."),
    ] = None,
    output: OutputOption = Output.table,
    brokers: Brokers = DEFAULT_BROKERS,
    timeout_s: TimeoutS = 10.0,
) -> None:
    """Show or change the cluster's settings.

    They hold for all brokers, at once and without a restart.
    """
    changes: dict[str, object | None] = {**parse_settings(config), **dict.fromkeys(unset or [])}
    with admin_of(brokers, timeout_s) as admin:
        found = admin.alter_cluster(changes)
    rows = [asdict(each) for each in found]
    for row in rows:
        shown = explained(row["key"], row["value"])
        row["value"] = shown if output is Output.table else typed(row["value"])
    write_rows(rows, output)


for command in (
    changing.add,
    changing.promote,
    changing.demote,
    changing.replace,
    changing.remove,
    changing.maintenance,
    changing.rebalance,
    changing.transfer_leader,
    changing.elect_unclean,
    upgrading.restart,
    upgrading.upgrade,
):
    app.command(name=command.__name__.replace("_", "-"))(command)
