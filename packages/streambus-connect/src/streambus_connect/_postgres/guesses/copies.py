"""Connects the guesses to a source."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_connect._postgres.catalog import read_altered, read_layouts
from streambus_connect._postgres.guesses.candidates import Candidates
from streambus_connect._postgres.guesses.interface import Guesses
from streambus_connect._postgres.guesses.probes import Probe
from streambus_connect._postgres.guesses.repeats import take_baselines
from streambus_connect._postgres.guesses.resemblance import Resemblance

if TYPE_CHECKING:
    from collections.abc import Collection
    from contextlib import AbstractContextManager

    from streambus_connect._plugin import Context
    from streambus_connect._postgres.catalog import Definition
    from streambus_connect._postgres.connection import Connection
    from streambus_connect._postgres.pgoutput import Relation
    from streambus_connect._postgres.publication import Publication
    from streambus_connect._postgres.settings import PostgresSettings
    from streambus_connect._postgres.tables import Table


class CopyGuesses(Guesses):
    """The guesses of 0.9.0, for a publication's present exclusions."""

    def __init__(
        self,
        settings: PostgresSettings,
        context: Context,
        connection: Connection,
        publication: Publication,
    ) -> None:
        self._settings, self._context, self._connection = settings, context, connection
        self._publication, self._exclusions = publication, publication.exclusions
        self._candidates = Candidates(settings, self._exclusions)
        self._resemblance = Resemblance(settings, self._exclusions)

    def on_upgrade(self, tables: list[Table], members: Collection[int], slot: str) -> None:
        self._resemblance.suspect(tables, members, read_altered(self._connection, slot))

    def on_tables(self, members: Collection[str]) -> None:
        self._resemblance.follow(members)

    def reviewing(self, tables: list[Table], reviewed: list[Table]) -> AbstractContextManager[None]:
        return self._candidates.reviewing(tables, reviewed)

    def refresh(self) -> None:
        if self._candidates.are_compared:
            take_baselines(self._connection, self._publication, self._candidates)

    def needs_catalog(self, table: Table) -> bool:
        """A column may have been rewritten from an unpublished one."""
        if not self._candidates.of(table.oid).versions:
            return False
        return read_layouts(self._connection, [table.oid]) != {table.oid: table.layout}

    def hidden_in_unseen(self, relation: Relation) -> set[str] | None:
        sent = {each.name for each in relation.columns}
        whole, columns = self._resemblance.origins(relation.oid, relation.table, sent)
        return None if whole else columns.keys() & sent

    def probe(self, relation: Relation, definition: Definition, hidden: Collection[str]) -> Probe:
        source = self._settings, self._context, self._connection, self._publication
        return Probe(*source, relation, definition, hidden)
