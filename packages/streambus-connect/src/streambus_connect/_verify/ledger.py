"""Keeps digests in a temporary file, so that memory does not grow with a table."""
# ruff: noqa: S608 - table names are numbered

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING

from msgspec import msgpack
from xxhash import xxh3_64_intdigest

from streambus_connect._verify.verdicts import Hashes, Suspect

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from streambus_connect._rows.comparison import Digest

_SCHEMA = """
    CREATE TABLE IF NOT EXISTS rows (id, hashes, is_found);
    CREATE TABLE IF NOT EXISTS chunks{0} (is_found, digests);
    CREATE TABLE IF NOT EXISTS suspects{0} (
        id UNIQUE, expected_count, found_count, expected, found);
    CREATE TABLE IF NOT EXISTS versions{0} (id, hashes, omitted);
    CREATE INDEX IF NOT EXISTS by_id{0} ON versions{0} (id);
    CREATE TABLE IF NOT EXISTS repairs{0} (id PRIMARY KEY, row, is_owned, part);
    CREATE TABLE IF NOT EXISTS changing{0} (id PRIMARY KEY, passes);
    DELETE FROM chunks{0}; DELETE FROM versions{0}; DELETE FROM repairs{0};
"""
_SUSPECTS = """
    INSERT INTO suspects{0} SELECT id, sum(NOT is_found) AS e, sum(is_found) AS f,
        max(CASE WHEN NOT is_found THEN hashes END),
        CASE min(CASE WHEN is_found THEN hashes END) WHEN max(CASE WHEN is_found THEN hashes END)
            THEN max(CASE WHEN is_found THEN hashes END) END
    FROM rows GROUP BY id HAVING e <> f OR min(hashes) <> max(hashes)
"""
_PAGE_ROWS, _BUCKETS = 1000, 2**18
_decode = msgpack.Decoder(list[tuple[str, bytes]]).decode


def temporary_file() -> sqlite3.Connection:
    """A database under ``TMPDIR`` that has no name, and ends with the process."""
    database = sqlite3.connect("")
    database.executescript("PRAGMA journal_mode = OFF; PRAGMA cache_size = -16000")
    return database


class Ledger:
    """The digests of one table and one copy. The last pass's suspects stay until the next's."""

    def __init__(self, database: sqlite3.Connection, number: int, column_count: int) -> None:
        self._database, self._number, self._column_count = database, number, column_count
        database.executescript(_SCHEMA.format(number))

    def execute(self, statement: str, *values: object) -> sqlite3.Cursor:
        """Run SQL in which ``{0}`` completes the names of this ledger's tables."""
        return self._database.execute(statement.format(self._number), values)

    def split(self, hashes: bytes | None, omitted: Sequence[int] = ()) -> Hashes:
        """The hash of each column. ``omitted`` has the ascending indexes of those without one."""
        if not hashes:
            return [None] * self._column_count
        width = len(hashes) // (self._column_count - len(omitted))
        parts: Hashes = [hashes[at : at + width] for at in range(0, len(hashes), width)]
        for index in omitted:
            parts.insert(index, None)
        return parts

    def add(self, digests: list[Digest], *, is_found: bool) -> None:
        """Add rows of the copy, or of the source."""
        self.execute("INSERT INTO chunks{0} VALUES (?, ?)", is_found, msgpack.encode(digests))

    def _chunks(self) -> Iterator[tuple[int, list[Digest]]]:
        return ((x, _decode(data)) for x, data in self.execute("SELECT * FROM chunks{0}"))

    def find_suspects(self) -> int:
        """Compare the two sides, and return the number of suspects.

        Equal rows cancel out in their bucket's sum, so only the other buckets need sorting.
        """
        sums = [0] * _BUCKETS
        for is_found, digests in self._chunks():
            sign = 1 if is_found else -1
            for identity, hashes in digests:
                sums[hash(identity) % _BUCKETS] += sign * xxh3_64_intdigest(
                    identity.encode() + hashes
                )
        self.execute("DELETE FROM rows")
        for is_found, digests in self._chunks() if any(sums) else ():
            rows = (each for each in digests if sums[hash(each[0]) % _BUCKETS])
            self._database.executemany(f"INSERT INTO rows VALUES (?, ?, {is_found})", rows)
        self.execute("DELETE FROM suspects{0}")
        return self.execute(_SUSPECTS).rowcount

    def dismiss_rows_of(self, other: Ledger) -> None:
        """Forget the extra rows that another table has written to the same copy."""
        statement = f"DELETE FROM suspects{self._number} WHERE expected_count = 0 AND id = ?"
        for is_found, digests in other._chunks():
            self._database.executemany(statement, () if is_found else (x[:1] for x in digests))

    def dismiss(self, identity: str) -> None:
        """Forget a suspect."""
        self.execute("DELETE FROM suspects{0} WHERE id = ?", identity)

    def suspect(self, identity: str) -> Suspect | None:
        """The suspect with an identity."""
        row = self.execute("SELECT * FROM suspects{0} WHERE id = ?", identity).fetchone()
        return (
            Suspect(row[0], row[1], row[2], self.split(row[3]), self.split(row[4])) if row else None
        )

    def suspects(self) -> Iterator[list[Suspect]]:
        """All suspects in chunks, between which the caller may change them."""
        query, last = "SELECT rowid, * FROM suspects{0} WHERE rowid > ? ORDER BY 1 LIMIT ?", 0
        while rows := self.execute(query, last, _PAGE_ROWS).fetchall():
            last = rows[-1][0]
            yield [Suspect(x[1], x[2], x[3], self.split(x[4]), self.split(x[5])) for x in rows]

    def replace_found(self, identities: list[str], digests: list[Digest]) -> None:
        """Store a later look at some rows of the copy."""
        found: dict[str, list[bytes]] = {each: [] for each in identities}
        for identity, hashes in digests:
            found[identity].append(hashes)
        statement = "UPDATE suspects{0} SET found_count = ?, found = ? WHERE id = ?"
        for identity, rows in found.items():
            self.execute(statement, len(rows), rows[0] if len(set(rows)) == 1 else None, identity)

    def add_version(self, identity: str, hashes: bytes | None, omitted: list[int]) -> None:
        """Store a change, if it concerns a suspect. A delete has no hashes."""
        statement = "INSERT INTO versions{0} SELECT id, ?, ? FROM suspects{0} WHERE id = ?"
        self.execute(statement, hashes, " ".join(map(str, omitted)), identity)

    def add_changing(self, identity: str, earlier_passes: int) -> bool:
        """Note a change. Return whether it shows that a row has changed in every pass so far."""
        statement = "UPDATE changing{0} SET passes = passes + 1 WHERE id = ? AND passes = ?"
        if not earlier_passes:
            statement = "INSERT OR IGNORE INTO changing{0} VALUES (?, ? + 1)"
        return self.execute(statement, identity, earlier_passes).rowcount > 0

    def versions(self, identity: str) -> Iterator[Hashes | None]:
        """The stored changes of a suspect."""
        query = "SELECT hashes, omitted FROM versions{0} WHERE id = ?"
        for hashes, omitted in self.execute(query, identity):
            yield None if hashes is None else self.split(hashes, [*map(int, omitted.split())])
