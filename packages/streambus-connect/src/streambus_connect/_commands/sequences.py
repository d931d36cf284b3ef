"""``streambus connect sequences``: prepares a `sql` sink's tables for an application's inserts."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

from streambus_connect._commands.output import PARTLY_DONE, Output, print_message, table
from streambus_connect._config.options import SinkOptions
from streambus_connect._rows.sequences import SEQUENCES, Sequence
from streambus_connect._runtime.markers import MarkerReader
from streambus_connect._runtime.progress import input_topics, measure
from streambus_connect.errors import ConfigError, InvalidRecordError, OutageError

if TYPE_CHECKING:
    from streambus_connect._commands.session import Session

_Sources = dict[tuple[str, ...], dict[str, Sequence]]


def _source_sequences(session: Session, names: set[str], problems: list[str]) -> _Sources:
    """The sequences of those sources that the file has, by source, schema, table and column."""
    from streambus_connect._postgres.connection import Connection

    found: _Sources = {}
    for section in session.sections:
        if section.name not in names or section.table.get("type") != "postgres":
            continue
        with session.task(section) as task:
            try:
                with closing(Connection(task.connector.settings)) as connection:
                    sequences = connection.select(Sequence, SEQUENCES)
                    for each in (x for x in sequences if x.last is None and x.is_selectable):
                        value, _, is_called = connection.execute(f"TABLE {each.name}")
                        each.last = int(value) - (0 if is_called == "t" else each.increment)
            except OutageError as error:
                problems.append(f"cannot read {section.name}: {task.describe(error)}")
                continue
        for each in sequences:
            found.setdefault((section.name, each.schema, each.table), {})[each.column] = each
    return found


def set_sequences(session: Session, name: str, output: Output, *, dry_run: bool) -> int:
    """Advance the sequences of a sink's tables, and return the exit code."""
    section = next((each for each in session.sections if each.name == name), None)
    if not section or section.table.get("type") != "sql":
        raise ConfigError(name, "is not a sql sink of the file")
    advances, problems = [], []
    with session.task(section) as task:  # which reports a missing extra
        from streambus_connect._sql.sequences import SequencedSqlSink

        measure(task)
        if task.status.lag != 0:
            problems.append(f"{name} has records to write; repeat the command when its lag is 0")
        reader, options = MarkerReader(task), task.connector.options
        assert isinstance(options, SinkOptions)
        reader.refresh()
        markers = {x: y[0] for x, y in reader.by_topic.items() if len(y) == 1 and options.reads(x)}
        sources = _source_sequences(session, {x.connector for x in markers.values()}, problems)
        by_topic = {x: sources.get((y.connector, *y.table[1:]), {}) for x, y in markers.items()}
        with closing(SequencedSqlSink(task.connector.settings, task.context)) as sink:
            sink.source_tables = {topic: each.table for topic, each in markers.items()}
            sink.positions([])  # an unreachable destination is one error, not one for each table
            for topic in sorted({*input_topics(task)[0], *markers}):
                try:
                    found = sink.advance_sequences(topic, by_topic.get(topic, {}), dry_run=dry_run)
                except (InvalidRecordError, OutageError) as error:
                    problems.append(f"cannot set the sequences of {topic}: {task.describe(error)}")
                else:
                    advances += found
    unknown = (each for each in advances if each.after is None)
    problems += [f"set the sequence of {x.column} in {x.table} yourself" for x in unknown]
    rows = [each._asdict() for each in advances]
    output.write(rows, table(rows) if rows else ["No sequence was found."])
    for message in [*problems, *["nothing was changed"] * dry_run]:
        print_message(message)
    return PARTLY_DONE if problems else 0
