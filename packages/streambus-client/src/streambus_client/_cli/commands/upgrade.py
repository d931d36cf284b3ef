"""``streambus cluster restart`` and ``upgrade``: rolling restarts and upgrade finalization."""

import shlex
import subprocess
import time
from typing import Annotated

import typer

from streambus_client import Admin, ClusterDescription, ClusterMember
from streambus_client._addresses import Address
from streambus_client._cli._admin import open_admin
from streambus_client._cli._options import (
    DEFAULT_BROKERS,
    Brokers,
    Output,
    OutputOption,
    TimeoutS,
    Yes,
    confirm,
)
from streambus_client._cli._output import write_object, write_rows
from streambus_client._cli._runner import ExitCode, print_message
from streambus_client.errors import ClientError
from streambus_client.inputs import options

_POLL_INTERVAL_S = 0.2
_HEALTHY_STATES = ("alive", "maintenance")


def restart(
    nodes: Annotated[
        list[int] | None,
        typer.Argument(metavar="[NODE...]", help="Brokers to restart. [all live brokers]"),
    ] = None,
    run: Annotated[
        str | None,
        typer.Option(
            "--run",
            metavar="COMMAND",
            help="Command that restarts a broker; {node}, {host} and {port} are substituted.",
        ),
    ] = None,
    brokers: Brokers = DEFAULT_BROKERS,
    timeout_s: Annotated[
        float,
        typer.Option(
            "--timeout",
            parser=options.seconds(1),
            metavar="SECONDS",
            help="Maximum time to wait for each broker.",
        ),
    ] = 600.0,
) -> None:
    """Perform a rolling restart.

    After each restart, waits until all brokers are alive and all replicas are in sync, so that no
    send fails. The controller restarts last. By default a broker restarts itself with the currently
    installed release. To use a command instead: --run 'ssh {host} systemctl restart streambus'.
    """
    with open_admin(brokers, min(timeout_s, 10.0)) as admin:
        cluster = _wait_until_healthy(admin, timeout_s)
        known = {each.node_id: each for each in cluster.members}
        for node in nodes or ():
            if node not in known:
                raise typer.BadParameter(f"there is no broker {node} in this cluster")
        chosen = sorted(nodes or known, key=lambda node: (node == cluster.controller, node))
        for done, node in enumerate(chosen, 1):
            # Use the broker's current epoch: it may have re-registered since the command began.
            member = next((each for each in cluster.members if each.node_id == node), known[node])
            print_message(f"restarting broker {node} ({done} of {len(chosen)})")
            if run is None:
                admin.alter_member(node, "restart")
            else:
                _run(run, member)
            cluster = _wait_until_healthy(admin, timeout_s, member)
    print_message(f"{len(chosen)} broker(s) restarted; all replicas are in sync")


def _run(template: str, member: ClusterMember) -> None:
    """Restart a broker with the command given by ``--run``."""
    facts = {"node": member.node_id, "host": member.host, "port": member.port}
    try:
        command = [part.format(**facts) for part in shlex.split(template)]
    except (ValueError, KeyError, IndexError) as error:
        raise typer.BadParameter(
            f"--run: {error}; {{node}}, {{host}} and {{port}} stand for the broker"
        ) from error
    try:
        done = subprocess.run(  # noqa: S603 - the operator's command
            command, check=False, stdin=subprocess.DEVNULL
        )
    except OSError as error:
        raise typer.BadParameter(f"--run: {error}") from error
    if done.returncode:
        print_message(
            f"{shlex.join(command)} exited with code {done.returncode}; nothing more is restarted"
        )
        raise typer.Exit(int(ExitCode.FAILED))


def _wait_until_healthy(
    admin: Admin, timeout_s: float, restarted: ClusterMember | None = None
) -> ClusterDescription:
    """Wait until the cluster is healthy and the restarted broker has registered again."""
    deadline, reported, reported_s = time.monotonic() + timeout_s, "", time.monotonic()
    while True:
        try:
            cluster = admin.describe_cluster()
            problem = _problem(cluster, restarted)
        except ClientError as error:  # the controller itself may be restarting
            problem = str(error)
        if problem is None:
            return cluster
        now_s = time.monotonic()
        if problem != reported and now_s - reported_s > 1:
            print_message(f"waiting: {problem}")
            reported, reported_s = problem, now_s
        if now_s > deadline:
            print_message(f"timed out after {timeout_s:g} s: {problem}; nothing more is restarted")
            raise typer.Exit(int(ExitCode.CHECK_FAILED))
        time.sleep(_POLL_INTERVAL_S)


def _problem(cluster: ClusterDescription, restarted: ClusterMember | None) -> str | None:
    """Return the reason why it is not yet safe to restart a broker; None if it is safe."""
    for each in cluster.members:
        if restarted and each.node_id == restarted.node_id and each.epoch == restarted.epoch:
            return f"broker {each.node_id} has not restarted yet"
        if each.state not in _HEALTHY_STATES:
            return f"broker {each.node_id} is {each.state}"
    for failure in cluster.troubles:
        if failure.problem != "reassigning":
            return f"{failure.topic}[{failure.partition}] is {failure.problem.replace('_', ' ')}"
    return None


def upgrade(
    finalize: Annotated[
        bool, typer.Option("--finalize", help="Finalize the upgrade; this rules out a downgrade.")
    ] = False,
    yes: Yes = False,
    output: OutputOption = Output.table,
    brokers: Brokers = DEFAULT_BROKERS,
    timeout_s: TimeoutS = 10.0,
) -> None:
    """Show or finalize an upgrade.

    First install the new release on one broker at a time; a downgrade is still possible. New
    features are enabled when the upgrade is finalized, by --finalize or automatically after a day.
    --finalize exits with code 8 if a broker's release blocks the upgrade.
    """
    with open_admin(brokers, timeout_s) as admin:
        cluster = admin.describe_cluster()
        healths = admin.health()
        releases = {each.node_id: each.release for each in healths}
        commits = {each.node_id: each.commit for each in healths}
        target = min((each.level_max for each in cluster.members), default=-1)
        if finalize and target > cluster.level > 0:
            confirm(
                f"Raise the cluster from level {cluster.level} to {target}? No broker can be "
                "downgraded after that.",
                yes=yes,
            )
            admin.alter_cluster({"level": target})
            cluster = admin.describe_cluster()
    rows = [
        {
            "node": each.node_id, "address": str(Address(each.host, each.port)),
            "state": each.state,
            "release": releases.get(each.node_id) or None,
            "levels": f"{each.level_min} to {each.level_max}" if each.level_max > 0 else None,
            "commit": commits.get(each.node_id) or None,
        }
        for each in cluster.members
    ]  # fmt: skip
    verdict = _upgrade_status(cluster)
    if output is Output.table:
        write_rows(rows, output)
        print_message(verdict)
    else:
        write_object({"level": cluster.level, "verdict": verdict, "brokers": rows}, output)
    if finalize and not 0 < max(each.level_max for each in cluster.members) <= cluster.level:
        raise typer.Exit(int(ExitCode.CHECK_FAILED))


def _upgrade_status(cluster: ClusterDescription) -> str:
    """Describe the state of the upgrade in one sentence."""
    if cluster.level < 1:
        return "the controller runs a release without cluster levels: upgrade it, too"
    newest = max(each.level_max for each in cluster.members)
    old = [str(each.node_id) for each in cluster.members if each.level_max < newest]
    if old:
        return (
            f"level {cluster.level}; broker {', '.join(old)} has an older release: install the new"
            " one there, and restart it"
        )
    if newest > cluster.level:
        return (
            f"level {cluster.level}; every broker has level {newest}: end the upgrade with "
            "`streambus cluster upgrade --finalize`; until then brokers can be downgraded"
        )
    return f"level {cluster.level}: nothing to do"
