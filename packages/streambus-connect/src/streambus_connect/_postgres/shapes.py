"""A table's stored shape, and what a change of it means for the records written so far. Pure.

DDL changes rows without a message in the stream, so the source compares catalogs. A position is
stored with each batch, so a shape holds checksums instead of names and types.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from typing import TYPE_CHECKING, NamedTuple

from msgspec import Struct, field, msgpack
from xxhash import xxh32_intdigest

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

_INTEGERS = {20, 21, 23}  # the OIDs of bigint, smallint and integer


class Field(Struct, array_like=True):
    """A column in the catalog.

    Attributes:
        number: Its ``attnum``, which a rename keeps, and no later column gets.
        name: Its name.
        type_oid: The OID of its type.
        altered: The transaction that last changed its definition.
        is_filled: Whether it was added with a default, which older rows now have.
        generated: ``s`` for a stored generated column, ``v`` for a virtual one, or else empty.
    """

    number: int
    name: str
    type_oid: int = 0
    altered: int = 0
    is_filled: bool = False
    generated: str = ""


class Layout(Struct):
    """A table's columns and key in the catalog. ``file`` changes when the table is rewritten."""

    oid: int = 0
    file: int = 0
    fields: list[Field] = field(default_factory=list)
    key: list[str] = field(default_factory=list)

    @property
    def names(self) -> set[str]:
        """The names of the columns."""
        return {each.name for each in self.fields}


class Shape(Struct, array_like=True):
    """What the records of a table depend on.

    Attributes:
        columns: Three bytes for each published column: a checksum of its number and name.
        width: The highest column number.
        altered: A checksum of the transactions that defined the published columns.
        files: The file number of the table and of each partition, by OID.
        key: For each key column, its checksum, its type, and the transaction that defined it.
        labels: The highest OID of the columns' enum labels, and a checksum of the labels.
        names: Two bytes for each name that a published column has ever had: its checksum.
    """

    columns: bytes
    width: int
    altered: int
    files: dict[int, int]
    key: tuple[tuple[int, int, int], ...] = ()
    labels: tuple[int, int] | None = None
    names: bytes = b""

    @property
    def used(self) -> set[bytes]:
        """The checksums in ``names``."""
        return {self.names[x : x + 2] for x in range(0, len(self.names), 2)}

    def pack(self) -> str:
        """The form in a position, which costs little to copy."""
        return b64encode(msgpack.encode(self)).decode()


class Drift(NamedTuple):
    """How a table has come to differ from its records.

    Attributes:
        has_new_values: Whether rows may have values that no record contains.
        has_only_defaults: Whether all those values are the constant defaults of new columns.
        has_new_keys: Whether a row's next record might not replace its earlier ones.
        has_lost_partition: Whether a partition was detached or dropped.
        has_emptied_partition: Whether a partition may have been truncated.
        added: The numbers of the columns that the earlier shape lacks.
    """

    has_new_values: bool
    has_only_defaults: bool
    has_new_keys: bool
    has_lost_partition: bool
    has_emptied_partition: bool
    added: tuple[int, ...]


def _checksum(*facts: object) -> int:
    return xxh32_intdigest(ascii(facts).encode())


def _name(column: Field) -> bytes:
    return (_checksum(column.name) >> 16).to_bytes(2)


def _identity(column: Field) -> int:
    return _checksum(column.number, column.name) >> 8


def stored_key(packed: str | None, layout: Layout) -> set[str]:
    """The present columns that were in the key of an earlier shape."""
    key = {x[0] for x in msgpack.decode(b64decode(packed), type=Shape).key} if packed else ()
    return {each.name for each in layout.fields if _identity(each) in key}


def is_partitioned(packed: str, oid: int) -> bool:
    """Whether the table of a shape has no file of its own."""
    return oid not in msgpack.decode(b64decode(packed), type=Shape).files


def has_had(packed: str, names: Collection[str]) -> bool:
    """Whether a shape or its predecessors had published columns with all these names."""
    return {_name(Field(0, x)) for x in names} <= msgpack.decode(b64decode(packed), type=Shape).used


class Published:
    """The part of a table that records contain now.

    Args:
        layout: The table.
        partitions: Its partitions at all levels.
        shown: The columns in record values.
        labels: By a type's OID, the enum labels that it can contain, by their OIDs.
    """

    def __init__(
        self,
        layout: Layout,
        partitions: Sequence[Layout],
        shown: Collection[str],
        labels: Mapping[int, Mapping[int, str]],
    ) -> None:
        self._layout, self._parts, self._enums = layout, [layout, *partitions], labels.keys()
        self._fields = [x for x in layout.fields if x.name in shown or x.name in layout.key]
        self._labels = sorted({x for y in self._fields for x in labels.get(y.type_oid, {}).items()})
        key = (each for each in self._fields if each.name in layout.key)
        self.shape = Shape(
            columns=b"".join(_identity(each).to_bytes(3) for each in self._fields),
            width=max((each.number for each in layout.fields), default=0),
            altered=_checksum(*(each.altered for each in self._fields)),
            files={each.oid: each.file for each in self._parts if each.file},
            key=tuple((_identity(each), each.type_oid, each.altered) for each in key),
            labels=(self._labels[-1][0], _checksum(*self._labels)) if self._labels else None,
            names=b"".join(sorted(set(map(_name, self._fields)))),
        )

    def drift(self, packed: str, is_intact: Callable[[int], bool] = lambda _: False) -> Drift:
        """Compare the table with an earlier shape, whose names ``shape`` then includes.

        Args:
            packed: The earlier shape.
            is_intact: Whether the table or partition with an OID has kept its row versions since.
                VACUUM FULL and CLUSTER keep them; a conversion and TRUNCATE do not.
        """
        now, then = self.shape, msgpack.decode(b64decode(packed), type=Shape)
        used, now.width = then.used, max(now.width, then.width)
        unseen = set(range(then.width + 1, now.width)) - {x.number for x in self._layout.fields}
        now.names = b"".join(sorted(used.union(map(_name, self._fields))))
        known = {int.from_bytes(then.columns[x : x + 3]) for x in range(0, len(then.columns), 3)}
        replaced = [x for x, file in now.files.items() if then.files.get(x, file) != file]
        is_altered = now.altered != then.altered  # any rewrite alters a column with a default
        suspects = [x for x in replaced if is_altered or x != self._layout.oid]
        rewritten = {each for each in suspects if not is_intact(each)}
        is_converted = bool(rewritten) and is_altered
        filled = {x.name for each in self._parts for x in each.fields if x.is_filled}
        added = [each for each in self._fields if _identity(each) not in known]
        has_dropped = bool(unseen or known.difference(map(_identity, self._layout.fields)))
        has_new_column = any(
            each.number <= then.width
            or replaced  # the rewrite has hidden whether it had a default
            or each.generated
            or has_dropped  # records may have one name for this column and a dropped one
            or _name(each) in used  # sinks may still have the values of a dropped column
            for each in added
        )
        is_relabelled = self._is_relabelled(then)
        former = {column: (kind, altered) for column, kind, altered in then.key}
        has_new_keys = False
        for column, kind, altered in now.key:
            old_kind, old_altered = former.get(column, (kind, 0))
            is_widened = kind != old_kind and {kind, old_kind} <= _INTEGERS
            is_rewritten = is_converted and altered != old_altered and not is_widened
            is_renamed = is_relabelled and kind in self._enums
            has_new_keys |= column not in known or is_rewritten or is_renamed
        # Unread changes with a whole old row get the new key, although duplicates of it existed.
        is_rekeyed = bool(now.key) and {each[0] for each in now.key} != former.keys()
        is_explained = is_converted and len(replaced) == len(now.files.keys() & then.files.keys())
        has_other_values = is_converted or has_new_column or is_relabelled or is_rekeyed
        return Drift(
            has_new_values=has_other_values or any(each.name in filled for each in added),
            has_only_defaults=not has_other_values,
            has_new_keys=has_new_keys,
            has_lost_partition=not then.files.keys() <= now.files.keys(),
            has_emptied_partition=not is_explained and bool(rewritten - {self._layout.oid}),
            added=tuple(each.number for each in added),
        )

    def _is_relabelled(self, then: Shape) -> bool:
        """A label that was only added has a higher OID, and changes no row."""
        if then.labels is None:
            return False
        earlier = [each for each in self._labels if each[0] <= then.labels[0]]
        return bool(earlier) and _checksum(*earlier) != then.labels[1]
