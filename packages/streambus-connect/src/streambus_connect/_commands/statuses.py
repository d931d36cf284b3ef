"""``streambus connect status``: the tasks' last reports, verified against their groups."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from streambus_client.errors import GroupNotFoundError, NotAllowedError, TopicNotFoundError
from streambus_client.inputs.quantities import format_size
from streambus_connect._commands.output import Output, table
from streambus_connect._runtime.cluster import retained_offsets
from streambus_connect._runtime.progress import measure, require_visible_inputs
from streambus_connect._runtime.sharing import denial, visible_topics
from streambus_connect._runtime.status import (
    LOST_AFTER_S,
    STATUS_TOPIC,
    Status,
    describe_snapshot,
    status_topic,
)
from streambus_connect.errors import ConfigError

if TYPE_CHECKING:
    from streambus_connect._commands.session import Session
    from streambus_connect._config.file import Section


def read_reports(session: Session, *sections: Section) -> list[Status]:
    """The last report of every task of these connectors, each one's oldest first.

    The shared topic counts only for connectors whose private topic has no report.
    """
    admin, visible = session.admin, visible_topics(session.admin)
    reports, others = [], []
    for name in (each.name for each in sections):
        topic = status_topic(name)
        is_readable = topic in visible and not denial(admin, topic, "read")
        if is_readable and (found := _read(session, topic, [name])):
            reports += found
        else:
            others.append(name)
    try:
        reports += _read(session, STATUS_TOPIC, others) if others else []
    except NotAllowedError:
        for name in others:
            admin.check_permission("read", status_topic(name))
    return reports


def _read(session: Session, topic: str, names: list[str]) -> list[Status]:
    """A topic's reports about some connectors. Other records are ignored."""
    values: dict[bytes | None, bytes | None] = {}
    with suppress(TopicNotFoundError):
        for batch in session.cluster.read_compacted(retained_offsets(session.admin, topic)):
            values.update(zip(batch.keys, batch.values, strict=True))
    reports = []
    for value in values.values():
        with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
            reports.append(msgspec.json.decode(value or b"", type=Status))
    return sorted((x for x in reports if x.name in names), key=lambda each: each.time_ms)


def current_statuses(session: Session, section: Section, reports: list[Status]) -> list[Status]:
    """A connector's live tasks, or else its last one."""
    members = set()
    with suppress(GroupNotFoundError):
        group = session.admin.describe_group(f"connect-{section.name}")
        members = {each.client_id for each in group.members}
    live, last = [], Status(name=section.name, kind=section.kind, state="stopped")
    for each in reports:
        if each.name != section.name:
            continue
        is_recent = each.time_ms > (time.time() - LOST_AFTER_S) * 1000
        needs_no_group = each.state in ("starting", "retrying", "stalled", "failed")
        if each.client_id in members or (is_recent and needs_no_group):
            live.append(each)
        last = each if each.state == "stopped" else replace(each, state="lost", snapshot=None)
    if members and not live:
        warning = f"its group has members that have published no status: {', '.join(members)}"
        if error := denial(session.admin, status_topic(section.name), "read"):
            warning += f"; they may use their private topic: {error}"
        return [Status(name=section.name, kind=section.kind, warnings=(warning,))]
    return sorted(live, key=lambda each: (each.owner, each.task)) or [last]


def _measure(session: Session, section: Section) -> Status | Exception:
    """Measure the lag and the retained WAL now: they also grow while nothing runs."""
    try:
        with session.task(section) as task:
            measure(task)
            if task.status.lag is not None and (error := require_visible_inputs(task)):
                task.status.warnings += (f"the lag covers only the visible topics: {error}",)
            return task.report()
    except (ConfigError, NotAllowedError) as error:
        return error


def _updated(status: Status, now: Status | Exception) -> Status:
    if isinstance(now, Exception):
        now = replace(
            status, warnings=(f"the figures are from the last report: {now}",), backlog_warnings=1
        )
    status.type, status.lag = now.type, now.lag
    reported = status.warnings[status.backlog_warnings :]
    status.warnings = tuple(dict.fromkeys((*now.warnings, *reported)))
    status.backlog_warnings = now.backlog_warnings
    if now.retained_bytes is not None or status.state in ("stopped", "lost"):
        status.retained_bytes = now.retained_bytes
    return status


def _row(status: Status) -> dict[str, Any]:
    names = ("name", "type", "task", "state", "owner", "records", "dead_letters", "lag")
    size = status.retained_bytes
    wal = None if size is None else format_size(size)
    return {name: getattr(status, name) for name in names} | {"retained_wal": wal}


def show_statuses(session: Session, output: Output) -> None:
    """Print a row for each task, and then the snapshots, warnings and errors."""
    session.admin.list_topics()  # without brokers, fail after one timeout
    measured = [(each, _measure(session, each)) for each in session.sections]
    reports, notes = read_reports(session, *session.sections), []  # last: measuring takes seconds
    statuses = [
        _updated(each, now)
        for section, now in measured
        for each in current_statuses(session, section, reports)
    ]
    for each in statuses:
        if each.snapshot:
            notes.append(f"{each.name}: {describe_snapshot(each.snapshot)}")
        notes += [f"{each.name}: {state.phase}: {state}" for state in each.tables]
        shown = set(map(str, each.tables))
        notes += [f"{each.name}: warning: {text}" for text in each.warnings if text not in shown]
        if each.error:
            age_s = max(int(time.time()) - (each.error_ms or each.time_ms) // 1000, 0)
            notes.append(f"{each.name}: last error, {age_s:,} s ago: {each.error}")
    lines = [*table(list(map(_row, statuses))), *dict.fromkeys(notes)]
    output.write(msgspec.to_builtins(statuses), lines)
