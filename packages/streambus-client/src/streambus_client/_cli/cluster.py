"""``streambus cluster``: inspect a cluster; ``_cluster_changes`` has the other commands."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Annotated

import typer

from streambus_client import Admin, ClusterMember, TopicPartition
from streambus_client._cli import _cluster_changes as changing
from streambus_client._cli import _upgrading as upgrading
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
    sized,
    typed,
    without_empty,
    write_one,
    write_rows,
)
from streambus_client._cli._running import ExitCode, say
from streambus_client._cli._waiting import told
from streambus_client._cli.link import link_problems
from streambus_client.errors import ClientError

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


@app.command()
def health(
    output: OutputOption = Output.table,
    brokers: Brokers = DEFAULT_BROKERS,
    timeout_s: TimeoutS = 10.0,
) -> None:
    """Check every broker and partition.

    Exits with code 8 if there is a problem, and describes it on standard error.
    """
    with admin_of(brokers, timeout_s) as admin:
        cluster = admin.cluster()
        healths = admin.health()
        known: tuple[ClusterMember, ...] = ()
        with suppress(ClientError):  # fails without a controller; the brokers' health shows that
            known = admin.describe_cluster().members
    problems = [
        f"broker {one.node_id} at {one.host}:{one.port} is away: nothing is heard of it"
        for one in known
        if one.state == "fenced"
    ]
    problems += [
        f"broker {one.node_id} at {one.host}:{one.port} leads only where nobody else can: its"
        " storage takes no writes"
        for one in known
        if one.state == "read_only"
    ]
    problems += _partitions_that(cluster.offline, "has no leader", "have no leader")
    problems += _partitions_that(
        cluster.under_replicated, "is under-replicated", "are under-replicated"
    )
    if not healths:
        problems.append("the cluster has no living broker that it knows of: it is still forming")
    rows: list[dict[str, object]] = []
    for one in healths:
        if not (one.live and one.ready):
            problems.append(f"broker {one.node_id} is {'not ready' if one.live else 'not live'}")
        for part in one.components:
            rows.append(
                {
                    "node_id": one.node_id,
                    "component": part.name,
                    "status": part.status,
                    "reason": part.reason or None,
                }
            )
            if part.status == "failed":
                problems.append(f"broker {one.node_id}: {part.name} failed: {part.reason}")
    if output is Output.table:
        write_rows(rows, output)
    else:
        write_one({"healthy": not problems, "problems": problems, "components": rows}, output)
    for problem in problems:
        say(problem)
    if problems:
        raise typer.Exit(int(ExitCode.CHECK_FAILED))
    say(f"healthy: {len(healths)} broker(s), {cluster.partition_count} partition(s)")


def _backup_problems(admin: Admin) -> list[str]:
    with suppress(ClientError):  # the caller may not see the backup, or the brokers know of none
        if problem := admin.backup_status().problem:
            return [f"the backup: {problem}"]
    return []


def _partitions_that(found: Sequence[TopicPartition], one: str, many: str) -> list[str]:
    """Describe a problem of partitions; if there are many, name only the first ones."""
    if len(found) <= _NAMED_MAX:
        return [f"partition {where} {one}" for where in found]
    named = ", ".join(map(str, found[:_NAMED_MAX]))
    rest = len(found) - _NAMED_MAX
    return [
        f"{len(found)} partitions {many}: {named} and {rest} more; see `streambus cluster check`"
    ]


_NAMED_MAX = 5
_ANSWERING = ("alive", "maintenance", "read_only")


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


@app.command()
def check(
    topic: Annotated[
        list[str] | None,
        typer.Option("--topic", "-t", metavar="TOPIC", help="Only this; repeatable."),
    ] = None,
    quick: Annotated[
        bool, typer.Option("--quick", help="Do not compare the replicas' records.")
    ] = False,
    output: OutputOption = Output.table,
    brokers: Brokers = DEFAULT_BROKERS,
    timeout_s: TimeoutS = 600.0,
) -> None:
    """List troubled partitions, compare replicas.

    Compares the committed records of all replicas, epoch by epoch and byte by byte. Ends with exit
    code 8 if a partition, a link or the backup needs attention, or replicas differ.
    """
    rows: list[dict[str, object]] = []
    problems, compared, compared_bytes = 0, 0, 0
    with admin_of(brokers, timeout_s) as admin:
        described = admin.describe_cluster()
        alive = {each.node_id for each in described.members if each.state in _ANSWERING}
        for each in described.troubles:
            if not topic or each.topic in topic:
                problems += each.problem != "reassigning"
                rows.append({**asdict(each), "broker": None, "offset": None})
        for problem in (*link_problems(admin, topic), *([] if topic else _backup_problems(admin))):
            problems += 1
            say(problem)
        names = [] if quick else topic or [each.name for each in admin.list_topics()]
        for name in names:
            for place in admin.describe_topic(name).partitions:
                where = TopicPartition(name, place.partition)
                replicas = [each for each in place.in_sync if each in alive]
                with told(f"comparing the replicas of {where}"):
                    size_bytes, differences = admin.compare_replicas(where, replicas)
                compared += len(place.in_sync) > 1
                compared_bytes += size_bytes
                problems += len(differences)
                rows += [
                    {
                        "topic": name, "partition": place.partition, "problem": one.problem,
                        "leader": place.leader, "replicas": place.replicas,
                        "in_sync": place.in_sync, "adding": (), "removing": (),
                        "broker": one.node_id, "offset": one.offset,
                    }
                    for one in differences
                ]  # fmt: skip
    write_rows(rows, output)
    roles = [each.role for each in described.members]
    if roles.count("voter") == 2 and "learner" in roles:
        say("the cluster stops if either of its two voters fails: `streambus cluster add` a third")
    if not quick:
        say(f"replicas of {compared} partition(s) compared, {sized(compared_bytes)} of each")
    moving = sum(bool(each["adding"] or each["removing"]) for each in rows)
    moved = f"; {moving} partition(s) are being moved" if moving else ""
    say((f"{problems} problem(s)" if problems else "no problems") + moved)
    if problems:
        raise typer.Exit(int(ExitCode.CHECK_FAILED))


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
