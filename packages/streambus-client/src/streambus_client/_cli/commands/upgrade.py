"""The part of ``streambus cluster`` for new releases: restart every broker, and end an upgrade."""

import shlex
import subprocess
import time
from typing import Annotated

import typer

from streambus_client import Admin, ClusterDescription, ClusterMember
from streambus_client._cli._admin import admin_of
from streambus_client._cli._options import (
    DEFAULT_BROKERS,
    Brokers,
    Output,
    OutputOption,
    TimeoutS,
    Yes,
    confirm,
)
from streambus_client._cli._output import write_one, write_rows
from streambus_client._cli._running import ExitCode, say
from streambus_client.errors import ClientError
from streambus_client.inputs import options

_LOOK_S = 0.2
_GOOD = ("alive", "maintenance")


def restart(
    nodes: Annotated[
        list[int] | None,
        typer.Argument(metavar="[NODE...]", help="Only these; by default all live brokers."),
    ] = None,
    run: Annotated[
        str | None,
        typer.Option(
            "--run",
            metavar="COMMAND",
            help="Restart each by this command, in which {node}, {host} and {port} stand for it.",
        ),
    ] = None,
    brokers: Brokers = DEFAULT_BROKERS,
    timeout_s: Annotated[
        float,
        typer.Option(
            "--timeout",
            parser=options.seconds(1),
            metavar="SECONDS",
            help="Wait so long for each broker.",
        ),
    ] = 600.0,
) -> None:
    """Restart brokers, one after the other.

    Waits after each until every broker lives and every replica is in sync, so that no send fails.
    The controller comes last. A broker restarts itself, as the release that is installed by then;
    --run restarts it in another way: --run 'ssh {host} systemctl restart streambus'.
    """
    with admin_of(brokers, min(timeout_s, 10.0)) as admin:
        cluster = _when_calm(admin, timeout_s)
        known = {each.node_id: each for each in cluster.members}
        for node in nodes or ():
            if node not in known:
                raise typer.BadParameter(f"there is no broker {node} in this cluster")
        chosen = sorted(nodes or known, key=lambda node: (node == cluster.controller, node))
        for done, node in enumerate(chosen, 1):
            # Its epoch of now: it may have registered again since the command began.
            member = next((each for each in cluster.members if each.node_id == node), known[node])
            say(f"restarting broker {node} ({done} of {len(chosen)})")
            if run is None:
                admin.alter_member(node, "restart")
            else:
                _run(run, member)
            cluster = _when_calm(admin, timeout_s, member)
    say(f"{len(chosen)} broker(s) restarted; all replicas are in sync")


def _run(template: str, member: ClusterMember) -> None:
    """Restart a broker by a command of the operator's."""
    facts = {"node": member.node_id, "host": member.host, "port": member.port}
    try:
        command = [part.format(**facts) for part in shlex.split(template)]
    except (ValueError, KeyError, IndexError) as error:
        raise typer.BadParameter(
            f"--run: {error}; {{node}}, {{host}} and {{port}} stand for the broker"
        ) from error
    try:
        done = subprocess.run(  # noqa: S603 - it is the operator's own
            command, check=False, stdin=subprocess.DEVNULL
        )
    except OSError as error:
        raise typer.BadParameter(f"--run: {error}") from error
    if done.returncode:
        say(f"{shlex.join(command)} ended with {done.returncode}; nothing more is restarted")
        raise typer.Exit(int(ExitCode.FAILED))


def _when_calm(
    admin: Admin, timeout_s: float, restarted: ClusterMember | None = None
) -> ClusterDescription:
    """Wait until nothing needs attention, and a broker has registered again."""
    ends_s, told, told_s = time.monotonic() + timeout_s, "", time.monotonic()
    while True:
        try:
            cluster = admin.describe_cluster()
            problem = _problem(cluster, restarted)
        except ClientError as error:  # the controller itself may be restarting
            problem = str(error)
        if problem is None:
            return cluster
        now_s = time.monotonic()
        if problem != told and now_s - told_s > 1:
            say(f"waiting: {problem}")
            told, told_s = problem, now_s
        if now_s > ends_s:
            say(f"not within {timeout_s:g} s: {problem}; nothing more is restarted")
            raise typer.Exit(int(ExitCode.CHECK_FAILED))
        time.sleep(_LOOK_S)


def _problem(cluster: ClusterDescription, restarted: ClusterMember | None) -> str | None:
    """Why no broker may be taken down now, or None."""
    for each in cluster.members:
        if restarted and each.node_id == restarted.node_id and each.epoch == restarted.epoch:
            return f"broker {each.node_id} has not restarted yet"
        if each.state not in _GOOD:
            return f"broker {each.node_id} is {each.state}"
    for trouble in cluster.troubles:
        if trouble.problem != "reassigning":
            return f"{trouble.topic}[{trouble.partition}] is {trouble.problem.replace('_', ' ')}"
    return None


def upgrade(
    finalize: Annotated[
        bool, typer.Option("--finalize", help="End it: no broker can go back after that.")
    ] = False,
    yes: Yes = False,
    output: OutputOption = Output.table,
    brokers: Brokers = DEFAULT_BROKERS,
    timeout_s: TimeoutS = 10.0,
) -> None:
    """Show how far an upgrade is; end it.

    Every broker gets the new release first, one after the other, and may go back. The release's new
    features are used once the upgrade is final: by --finalize, or by itself a day later.
    --finalize ends with 8 if a broker's release holds the upgrade up.
    """
    with admin_of(brokers, timeout_s) as admin:
        cluster = admin.describe_cluster()
        releases = {each.node_id: each.release for each in admin.health()}
        target = min((each.level_max for each in cluster.members), default=-1)
        if finalize and target > cluster.level > 0:
            confirm(
                f"Raise the cluster from level {cluster.level} to {target}? No broker can go back"
                " to its former release after that.",
                yes=yes,
            )
            admin.alter_cluster({"level": target})
            cluster = admin.describe_cluster()
    rows = [
        {
            "node": each.node_id, "address": f"{each.host}:{each.port}", "state": each.state,
            "release": releases.get(each.node_id) or None,
            "levels": f"{each.level_min} to {each.level_max}" if each.level_max > 0 else None,
        }
        for each in cluster.members
    ]  # fmt: skip
    verdict = _verdict(cluster)
    if output is Output.table:
        write_rows(rows, output)
        say(verdict)
    else:
        write_one({"level": cluster.level, "verdict": verdict, "brokers": rows}, output)
    if finalize and not 0 < max(each.level_max for each in cluster.members) <= cluster.level:
        raise typer.Exit(int(ExitCode.CHECK_FAILED))


def _verdict(cluster: ClusterDescription) -> str:
    """How far the upgrade is, in a sentence."""
    if cluster.level < 1:
        return "the controller runs a release that knows no levels: upgrade it, too"
    newest = max(each.level_max for each in cluster.members)
    old = [str(each.node_id) for each in cluster.members if each.level_max < newest]
    if old:
        return (
            f"level {cluster.level}; broker {', '.join(old)} has an older release: install the new"
            " one there, and restart it"
        )
    if newest > cluster.level:
        return (
            f"level {cluster.level}; every broker has level {newest}: end the upgrade with"
            " `streambus cluster upgrade --finalize`; until then each of them can go back"
        )
    return f"level {cluster.level}: nothing to do"
