"""``streambus cluster health`` and ``check``: both print ``Admin.cluster_health``."""

from dataclasses import asdict
from typing import Annotated

import typer

from streambus_client import Admin, ClusterHealth, HealthProblem, TopicPartition
from streambus_client._cli._activity import report_activity
from streambus_client._cli._admin import open_admin
from streambus_client._cli._options import DEFAULT_BROKERS, Brokers, Output, OutputOption, TimeoutS
from streambus_client._cli._output import write_object, write_rows
from streambus_client._cli._runner import ExitCode, print_message
from streambus_client.inputs.quantities import format_size

_CONNECT_TIMEOUT_S = 10.0
"""How long `check` waits to reach a broker; its longer ``--timeout`` is for comparing replicas."""


def health(
    output: OutputOption = Output.table,
    brokers: Brokers = DEFAULT_BROKERS,
    timeout_s: TimeoutS = 10.0,
) -> None:
    """Check availability and fault tolerance.

    Reports whether the cluster can serve writes and reads, and survive the loss of a broker or a
    rack. Exits with code 8 if there is a problem, and describes it with its remedy on standard
    error. Warnings, such as a lack of redundancy, do not change the exit code.
    """
    with open_admin(brokers, timeout_s) as admin:
        report = admin.cluster_health()
    rows: list[dict[str, object]] = [
        {
            "node_id": one.node_id,
            "component": e.name,
            "status": e.status,
            "reason": e.reason or None,
        }
        for one in report.brokers
        for e in one.components
    ]
    if output is Output.table:
        write_rows(rows, output)
    else:
        document = {
            "healthy": report.healthy,
            "can_write": report.can_write,
            "can_read": report.can_read,
            "can_lose_broker": report.can_lose_broker,
            "can_lose_rack": report.can_lose_rack,
            "problems": [each.message for each in report.problems],
            "findings": [
                *(_finding(each, "problem") for each in report.problems),
                *(_finding(each, "warning") for each in report.warnings),
            ],
            "components": rows,
        }
        write_object(document, output)
    _report(report)
    if not report.healthy:
        raise typer.Exit(int(ExitCode.CHECK_FAILED))
    print_message(
        f"healthy: {len(report.brokers)} broker(s), {report.partition_count} partition(s)"
    )


def check(
    topic: Annotated[
        list[str] | None,
        typer.Option("--topic", "-t", metavar="TOPIC", help="Check only this topic; repeatable."),
    ] = None,
    quick: Annotated[
        bool, typer.Option("--quick", help="Do not compare the replicas' records.")
    ] = False,
    output: OutputOption = Output.table,
    brokers: Brokers = DEFAULT_BROKERS,
    timeout_s: TimeoutS = 600.0,
) -> None:
    """Check partitions and compare replicas.

    Runs the checks of `cluster health`, then compares the committed records of all replicas byte by
    byte. Exits with code 8 if there is a problem, or if replicas differ.
    """
    with open_admin(brokers, min(timeout_s, _CONNECT_TIMEOUT_S)) as admin:
        report = admin.cluster_health(topic or None)
        if any(each.code == "limited_view" for each in report.warnings):
            admin.describe_cluster()  # raises an authorization error that names the missing grant
    _report(report)
    differences = []
    if not quick:
        with open_admin(brokers, timeout_s) as admin:
            differences = _compare(admin, report, topic)
    rows = [{**asdict(each), "broker": None, "offset": None} for each in report.troubles]
    write_rows(rows + differences, output)
    count = len(report.problems) + len(differences)
    moving = sum(bool(each.adding or each.removing) for each in report.troubles)
    moved = f"; {moving} partition(s) are being moved" if moving else ""
    print_message((f"{count} problem(s)" if count else "no problems") + moved)
    if count:
        raise typer.Exit(int(ExitCode.CHECK_FAILED))


def _finding(problem: HealthProblem, severity: str) -> dict[str, object]:
    partitions = [each._asdict() for each in problem.partitions]
    return {"severity": severity, **asdict(problem), "partitions": partitions}


def _report(found: ClusterHealth) -> None:
    for prefix, findings in (("", found.problems), ("warning: ", found.warnings)):
        for each in findings:
            print_message(f"{prefix}{each.message}")
            print_message(f"  remedy: {each.remedy}")
    responses = {
        "can write": found.can_write,
        "can read": found.can_read,
        "can lose a broker": found.can_lose_broker,
    }
    if found.can_lose_rack is not None:
        responses["can lose a rack"] = found.can_lose_rack
    print_message(
        "; ".join(f"{query}: {'yes' if holds else 'no'}" for query, holds in responses.items())
    )


def _compare(
    admin: Admin, found: ClusterHealth, topics: list[str] | None
) -> list[dict[str, object]]:
    """Compare the responding replicas; skip checks that would wait for a quorum or a leader."""
    if any(
        each.code in ("no_quorum", "no_controller", "second_cluster") for each in found.problems
    ):
        print_message("replicas were not compared")
        return []
    down = {node for e in found.problems if e.code == "broker_down" for node in e.brokers}
    unavailable = {
        where.topic
        for each in found.problems
        if each.code in ("leader_unavailable", "records_hidden")
        for where in each.partitions
    }
    rows: list[dict[str, object]] = []
    compared, compared_bytes = 0, 0
    for name in topics or [each.name for each in admin.list_topics()]:
        if name in unavailable:
            print_message(f"the replicas of topic {name!r} were not compared")
            continue
        for partition in admin.describe_topic(name).partitions:
            where = TopicPartition(name, partition.partition)
            replicas = [each for each in partition.in_sync if each not in down]
            with report_activity(f"comparing the replicas of {where}"):
                size_bytes, differences = admin.compare_replicas(where, replicas)
            compared += len(replicas) > 1
            compared_bytes += size_bytes
            rows += [
                {
                    "topic": name, "partition": partition.partition, "problem": one.problem,
                    "leader": partition.leader, "replicas": partition.replicas,
                    "in_sync": partition.in_sync, "adding": (), "removing": (),
                    "broker": one.node_id, "offset": one.offset,
                }
                for one in differences
            ]  # fmt: skip
    print_message(
        f"replicas of {compared} partition(s) compared, {format_size(compared_bytes)} of each"
    )
    if rows:
        print_message(
            "remedy for a replica that differs: move it with `streambus topic alter --assignment`"
        )
    return rows
