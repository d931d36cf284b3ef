"""The points at which the source lets guesses withhold more data."""
# ruff: noqa: ARG002 - the subclass uses the arguments

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Collection

    from streambus_connect._postgres.catalog import Definition
    from streambus_connect._postgres.pgoutput import Change, Relation
    from streambus_connect._postgres.tables import Table


class RowCheck(Protocol):
    """Finds copies in the rows of one version of a table."""

    @property
    def is_needed(self) -> bool:
        """Whether a further row could show a copy."""

    def stored_copies(self) -> set[str]:
        """Withhold the columns that stored rows show to be copies, and return their names."""

    def copies(self, change: Change) -> set[str]:
        """Withhold the columns that a change shows to be copies, and return their names."""


class Guesses:
    """Makes no guess and runs no query. With ``guess_copies``, `CopyGuesses` takes its place."""

    def on_upgrade(self, tables: list[Table], members: Collection[int], slot: str) -> None:
        """Examine the first catalog after 0.8.0, which has read the OIDs in ``members``."""

    def on_tables(self, members: Collection[str]) -> None:
        """Examine a changed catalog, to which the settings have been applied."""

    def reviewing(self, tables: list[Table], reviewed: list[Table]) -> AbstractContextManager[None]:
        """Surround the update of the column history, which judges the ``reviewed`` tables."""
        return nullcontext()

    def refresh(self) -> None:
        """Take the samples that newly hidden columns need."""

    def needs_catalog(self, table: Table) -> bool:
        """Whether the catalog must be read again before the table's next change."""
        return False

    def hidden_in_unseen(self, relation: Relation) -> set[str] | None:
        """The columns to omit of a table that no catalog has shown; None to omit its changes."""
        return set()

    def probe(
        self, relation: Relation, definition: Definition, hidden: Collection[str]
    ) -> RowCheck | None:
        """The check that a table's rows need before they are published, if any."""
        return None
