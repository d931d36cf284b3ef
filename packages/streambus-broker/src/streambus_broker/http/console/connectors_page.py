"""The page of the connectors, read from their status topics with the caller's permissions.

Any writer of such a topic can store anything there, so each field is checked and shortened.
"""

from __future__ import annotations

import json
from collections import defaultdict
from typing import TYPE_CHECKING, Any

from streambus_broker.controller.acl_checks import is_allowed
from streambus_broker.http.console.positions import PageCursor
from streambus_broker.http.console.query import And
from streambus_broker.http.console.render import escape_controls
from streambus_broker.http.console.search import Budget, find
from streambus_broker.http.console.tables import TASKS
from streambus_protocol import FetchPartition, FetchRequest

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.http.console.page_request import Context, PageRequest

_TOPIC = "_connect.status"
"""The shared topic. A connector's private topic adds a dot and its name, and takes precedence."""
_LOST_AFTER_MS = 30_000
"""A task reports every ten seconds."""
_RECORDS_MAX, _BYTES_MAX, _TIME_MAX_S = 20_000, 8 * 2**20, 2
_PRIVATE_RECORDS_MAX = 500
"""Ten seconds of reports from a hundred busy tasks."""
_VALUE_BYTES_MAX, _TASKS_MAX, _WARNINGS_MAX = 256 * 1024, 1000, 20
_Task = dict[str, Any]


async def connectors_page(page: PageRequest) -> Context:
    """Build the template context.

    Raises:
        RefusedError: The caller may read no status topic.
    """
    state = page.broker.node.state
    readable = [
        name
        for name in (*(x for x in state.topics if x.startswith(f"{_TOPIC}.")), _TOPIC)
        if is_allowed(state, page.caller, "read", "topic", name)
    ]
    if not readable:
        page.connection.authorize(FetchRequest(0, 0, 0, (FetchPartition(_TOPIC, 0, 0, -1, 0),)))
    budget, problems, is_partial = Budget(_BYTES_MAX, _TIME_MAX_S), [], False
    tasks: list[_Task] = []
    for name in readable:
        if not (topic := state.topics.get(name)):
            continue
        if budget.is_exhausted:
            is_partial = True
            break
        owner = name[len(_TOPIC) + 1 :]
        found = await find(
            page.reader, name, await page.reader.fetch_ranges(topic), And(()), bounds={},
            count=_PRIVATE_RECORDS_MAX if owner else _RECORDS_MAX, budget=budget,
            start=PageCursor(),
        )  # fmt: skip
        problems += [f"Cannot read {name}: {each}" for each in found.problems.values()]
        newest: dict[bytes | None, _Task | None] = {}
        for record in found.records:
            if record.key not in newest and len(tasks) + len(newest) < _TASKS_MAX:
                newest[record.key] = _parse(record.value or b"", page.now_ms)
                await page.turn.yield_if_expired()
        is_partial |= found.is_stopped if owner else found.rest is not None
        is_partial |= len(tasks) + len(newest) == _TASKS_MAX
        known = {each["name"] for each in tasks}
        reports = filter(None, newest.values())
        tasks += [x for x in reports if owner in ("", x["name"]) and x["name"] not in known]
    if is_partial:
        problems.append("Only the newest reports were read, so connectors may be missing.")
    return {
        "title": "Connectors",
        "tasks": await page.sort(TASKS, _current(tasks)),
        "problems": problems,
        "command": "streambus connect status FILE",
    }


def _text(value: object, length_max: int = 1000) -> str:
    text = value if isinstance(value, str) else ""
    text = text if len(text) <= length_max else f"{text[:length_max]}…"
    return escape_controls(" ".join(text.split()).encode(errors="replace").decode())


def _count(value: object) -> int | None:
    return value if type(value) is int and 0 <= value < 2**63 else None


def _parse(value: bytes, now_ms: int) -> _Task | None:
    """A task's report; None for any other record."""
    try:
        report = json.loads(value[:_VALUE_BYTES_MAX])
    except ValueError, RecursionError:
        return None
    if not isinstance(report, dict) or not _text(report.get("name")):
        return None
    lengths = {"name": 200, "kind": 10, "type": 30, "owner": 80, "state": 10, "error": 4000}
    task: _Task = {key: _text(report.get(key), length) for key, length in lengths.items()}
    for key in ("task", "time_ms", "records", "dead_letters", "lag", "retained_bytes", "error_ms"):
        task[key] = _count(report.get(key))
    task["warnings"], task["snapshot"] = [], None
    if isinstance(warnings := report.get("warnings"), list):
        task["warnings"] = list(map(_text, warnings[:_WARNINGS_MAX]))
    task["age_ms"] = abs(now_ms - (task["time_ms"] or 0))
    if task["age_ms"] > _LOST_AFTER_MS and task["state"] != "stopped":
        task["state"] = "lost"
    task["is_live"] = task["state"] not in ("stopped", "lost")
    if not task["is_live"]:
        task["lag"] = task["retained_bytes"] = None  # they have grown since the report
    elif isinstance(snapshot := report.get("snapshot"), dict):
        counts = {
            key: _count(snapshot.get(key)) for key in ("rows", "rows_estimate", "tables_left")
        }
        task["snapshot"] = {"table": _text(snapshot.get("table")), **counts}
    return task


def _current(newest_first: Iterable[_Task]) -> list[_Task]:
    """Each connector's live tasks, or else its last one."""
    by_name = defaultdict(list)
    for task in newest_first:
        by_name[task["name"]].append(task)
    shown = []
    for tasks in by_name.values():
        shown += [each for each in tasks if each["is_live"]] or tasks[:1]
    return sorted(shown, key=lambda each: (each["name"], each["owner"], each["task"] or 0))
