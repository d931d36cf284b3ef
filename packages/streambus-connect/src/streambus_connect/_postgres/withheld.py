"""Reports data that the settings select but the source withholds, and how to settle it. Pure."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from streambus_connect._plugin import Finding, TableState

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_connect._postgres.exclusions import Exclusions
    from streambus_connect._postgres.settings import PostgresSettings
    from streambus_connect._postgres.tables import Table


def _remedy(settings: PostgresSettings, key: str, *entries: str) -> str:
    listed = json.dumps([*getattr(settings, key), *entries], ensure_ascii=False)
    subject = "them" if entries[1:] else "it"
    return f"add {subject} to exclude_{key}, or publish {subject} with {key} = {listed}"


def _waiting(exclusions: Exclusions, table: Table) -> dict[str, str]:
    """The entry for ``columns`` that publishes each waiting column, by the column's name."""
    listed = {each.number for each in table.layout.fields if table.lists(each.name)}
    marked = (x for x in exclusions.withheld(table) if exclusions.waits(table.oid, x[0]))
    found = {name: name for number, name, _ in marked if number in listed}
    return found | {name: f"{name}#{number}" for number, name in exclusions.history.withheld(table)}


def withheld_states(
    settings: PostgresSettings, exclusions: Exclusions, table: Table
) -> Iterator[TableState]:
    """A waiting column is an error. An exclusion that has followed a rename needs no decision."""
    if not settings.captures(table.name):
        return
    waiting = {} if exclusions.hides_table(table.oid, table.name) else _waiting(exclusions, table)
    for name, entry in waiting.items():
        if name != entry:
            problem = f"{name} is not published, because it may hold an unpublished column"
            remedy = _remedy(settings, "columns", entry)
            yield TableState(table.name, "withheld", "unpublished", problem, remedy)
    for number, name, origin in exclusions.withheld(table):
        problem = f"{name} is not published, because it may hold the excluded {origin}"
        remedy = _remedy(settings, "columns" if number else "tables", name)
        yield TableState(table.name, "withheld", "excluded", problem, remedy, name in waiting)


def waiting_finding(
    settings: PostgresSettings, exclusions: Exclusions, table: Table
) -> Finding | None:
    """All waiting columns of a table, with one line that publishes them."""
    if not (waiting := _waiting(exclusions, table)):
        return None
    problem = f"the source withholds {', '.join(waiting)} until you decide"
    return Finding(problem, _remedy(settings, "columns", *waiting.values()))
