"""``streambus connect reset``. It writes like a task, so a task that starts meanwhile is fenced."""

from __future__ import annotations

import re
import sys
import time
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

import typer

from streambus_client import ClientError, Timestamp, TopicPartition
from streambus_client.errors import TopicNotFoundError
from streambus_client.inputs.options import require_terminal, time_ms
from streambus_client.runtime.denials import suppress_denial
from streambus_client.runtime.terminal import print_lines, print_message, write_data
from streambus_connect._commands.output import PARTLY_DONE, Output, table
from streambus_connect._commands.statuses import current_statuses, read_reports
from streambus_connect._config.options import SinkOptions
from streambus_connect._failure_points import failure_points
from streambus_connect._plugin import Position, Reset, Sink, Source
from streambus_connect._runtime.checkpoints import Checkpoints, checkpoint_topic, stored_position
from streambus_connect._runtime.coverage import Coverage
from streambus_connect._runtime.progress import group_offsets, input_topics, require_visible_inputs
from streambus_connect._runtime.sharing import denial
from streambus_connect._runtime.status import LOST_AFTER_S
from streambus_connect.errors import ConfigError, ConnectError, FatalError, OutageError

if TYPE_CHECKING:
    from streambus_connect._commands.session import Session
    from streambus_connect._runtime.task import Task

_Rows = list[dict[str, Any]]
_ENDS: dict[str, Literal["earliest", "latest"]] = {"earliest": "earliest", "latest": "latest"}
_ENDS |= {"start": "earliest", "end": "latest"}  # as in `streambus group reset`
_EFFECTS = {
    "accept-gap": "The source continues without the data that is gone.",
    "earliest": "The source starts over.",
    "latest": "The source skips everything that it has not read.",
    "snapshot": "The source copies the tables again when it next runs.",
    "drop": "The source loses its slot, its position and all changes that it has not read.",
}


def _lines(rows: _Rows) -> list[str]:
    """A source's position can be large, and only its plugin understands it."""
    return [_EFFECTS[rows[0]["action"]]] if "action" in rows[0] else table(rows)


def _require_stopped(session: Session) -> set[str]:
    """Return the owners of failed tasks. An empty group is no proof: a retrying task leaves it."""
    [section] = session.sections
    statuses = current_statuses(session, section, read_reports(session, section))
    for each in statuses:
        if each.state not in ("stopped", "failed", "lost"):
            where = each.owner or "an unknown host"
            remedy = f"stop it first, or wait {LOST_AFTER_S} s if it was killed"
            raise FatalError(f"{each.name} is {each.state} on {where}", remedy=remedy)
    return {each.owner for each in statuses if each.state == "failed"}


@dataclass(frozen=True)
class ResetCommand:
    """The command's options. Without ``to``, ``snapshot`` or ``gap``, it drops the slot."""

    to: str | None
    topics: list[str]
    snapshot: bool
    gap: bool
    tables: list[str]
    yes: bool
    dry_run: bool

    def run(self, session: Session, output: Output) -> None:
        """Reset the session's only connector."""
        [section] = session.sections
        with session.task(section) as task:
            owners = _require_stopped(session)
            try:
                with task.plugin() as plugin:
                    if section.kind == "source":
                        rows, scope = self._source(session, task, plugin), ""
                    else:
                        accepts = self.gap and isinstance(plugin, Sink)
                        offsets, scope = self._offsets(task, "latest" if accepts else self.to)
                        rows = self._sink(session, task, plugin, offsets)
            except ConnectError, ClientError, typer.BadParameter, typer.Exit:
                raise
            except Exception as error:  # noqa: BLE001 - a plugin can raise anything
                raise OutageError(task.describe(error)) from None
        output.write(rows, _lines(rows))
        if self.dry_run and scope:
            print_message(f"{section.name} would be reset{scope}")
        print_message("nothing was changed" if self.dry_run else f"{section.name} was reset{scope}")
        for owner in () if self.dry_run else owners:
            host, _, pid = owner.rpartition(":")
            if pid.isdecimal():
                print_message(f"to resume it, run `kill -HUP {pid}` on the host {host!r}")

    def _confirm(self, session: Session, rows: _Rows) -> bool:
        if not (self.yes or self.dry_run):
            require_terminal()
            print_lines(*_lines(rows))
            write_data("Records may be skipped or repeated. Reset? [y/N]: ")
            sys.stdout.flush()
            if sys.stdin.readline().strip().lower() not in ("y", "yes"):
                raise typer.Exit(1)
            _require_stopped(session)
        return not self.dry_run

    def _source(self, session: Session, task: Task, source: Source) -> _Rows:
        if self.topics or (self.to is not None and self.to not in _ENDS):
            raise typer.BadParameter("a source takes only --to earliest or latest, and no --topic")
        other: Literal["snapshot", "drop"] = "snapshot" if self.snapshot else "drop"
        request = Reset(_ENDS[self.to] if self.to else other, tuple(self.tables))
        if self.gap:
            request = Reset("accept-gap")
        row = {"action": request.action, "before": stored_position(task)}
        if request.action == "drop" and source.retained_bytes() is None:
            print_message("warning: found no slot that retains WAL for this source")
        for warning in source.reset_warnings(row["before"], request):
            print_message(f"warning: {warning}")
        if not self._confirm(session, [row]):
            print_message("a dry run does not test whether the source accepts this action")
            return [row]
        with task.cluster.producer() as producer, closing(Checkpoints(task, producer)) as stored:
            deadline = time.monotonic() + task.cluster.timeout_s
            while not stored.poll():
                if time.monotonic() > deadline:
                    raise OutageError("cannot become the source's owner; nothing was changed")
            position = stored.position()
            with stored.commit(position):  # prove the grants before the external system changes
                pass
            position = source.reset(position, request)
            with stored.commit(position):
                pass
        return [row | {"after": position}]

    def _sink(
        self, session: Session, task: Task, sink: Any, offsets: dict[TopicPartition, int]
    ) -> _Rows:
        if not isinstance(sink, Sink):
            return self._move(session, task, sink, offsets)
        error = denial(task.admin, checkpoint_topic(task.connector.name), "read", "write")
        if error and self.gap:  # which changes nothing else
            raise error
        suppress_denial("ending the sink's stale states, if it has any").excuse(error)
        with task.cluster.producer() as producer:
            coverage = Coverage(task, producer)
            coverage.load(offsets)
            if self.gap:
                rows = [{"topic": x.table, "accepted": x.problem} for x in task.context.tables]
                if not rows:
                    raise typer.BadParameter("the sink has no stale table; use --to to move it")
                self._confirm(session, rows)
            else:
                rows = self._move(session, task, sink, offsets)
            if not self.dry_run:
                coverage.accept(offsets, is_moved=not self.gap)
        return rows

    def _move(
        self, session: Session, task: Task, sink: Any, offsets: dict[TopicPartition, int]
    ) -> _Rows:
        before = group_offsets(task)
        task.admin.reset_group(task.connector.group, offsets, validate_only=True)
        old = sink.positions(list(offsets)) if isinstance(sink, Sink) else {}
        before |= {where: each.offset for where, each in old.items()}
        rows = [{**x._asdict(), "before": before.get(x), "after": offsets[x]} for x in offsets]
        if self._confirm(session, rows):
            if isinstance(sink, Sink):
                with failure_points("reset"):
                    sink.reset(old, {where: Position(offset) for where, offset in offsets.items()})
            try:
                with failure_points("reset offsets"):
                    task.admin.reset_group(task.connector.group, offsets)
            except ClientError as error:
                print_message(f"the group's offsets were not reset: {error}; repeat the command")
                raise typer.Exit(PARTLY_DONE) from None
        return rows

    def _offsets(self, task: Task, to: str | None) -> tuple[dict[TopicPartition, int], str]:
        """Return the new offsets, and their scope if the sink may have topics beyond them."""
        to = to or ""
        if to not in _ENDS and not re.fullmatch(r"[0-9]{1,19}|@.*", to):
            raise typer.BadParameter("a sink takes --to earliest, latest, an offset or @TIME")
        at = Timestamp(time_ms(to[1:], "--to")) if to.startswith("@") else None
        offsets, unmatched = {}, set(self.topics)
        for topic in input_topics(task)[0]:
            for each in task.admin.offsets(topic, time=at):
                names = {topic, f"{topic}:{each.partition}"}
                if self.topics and names.isdisjoint(self.topics):
                    continue
                unmatched -= names
                where = TopicPartition(topic, each.partition)
                offset = int(to) if to.isdigit() else getattr(each, _ENDS.get(to, "at_time"))
                if not each.earliest <= offset <= each.latest:
                    raise ConfigError(
                        "--to", f"must be {each.earliest} to {each.latest} in {where}"
                    )
                offsets[where] = offset
        options = task.connector.options
        assert isinstance(options, SinkOptions)
        for topic in filter(options.reads, sorted(x.partition(":")[0] for x in unmatched)):
            with suppress(TopicNotFoundError):
                task.admin.describe_topic(topic)  # raises if it is only hidden
        error = None if self.topics else require_visible_inputs(task)
        if unmatched or not offsets:
            missing = ", ".join(sorted(unmatched or task.context.topics))
            raise ConfigError(missing, "is not an existing topic or partition of this sink")
        topics = ", ".join(sorted({each.topic for each in offsets}))
        return offsets, f" only in the visible topics ({topics}): {error}" if error else ""
