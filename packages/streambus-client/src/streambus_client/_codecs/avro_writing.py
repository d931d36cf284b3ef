"""Checks a value against an Avro type and chooses its union branches, for fastavro to write.

Each type is compiled to a function of a *datum* and its *source*. The datum consists of dicts,
lists and scalars. The source is the part of the model that it was dumped from, whose class selects
the branch.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Callable, Mapping, Sequence, Set
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import chain, repeat
from math import inf, isnan
from numbers import Integral, Real
from typing import TYPE_CHECKING, Any
from uuid import UUID

from fastavro.read import LOGICAL_READERS
from fastavro.write import LOGICAL_WRITERS

from streambus_client._codecs.annotations import attributes_of
from streambus_client._codecs.avro_schema import in_utc
from streambus_client._codecs.models import is_model
from streambus_client._codecs.round_trip import FieldError

if TYPE_CHECKING:
    from streambus_client._codecs.avro_types import AvroType

Prepare = Callable[[Any, Any], Any]

_FLOAT_MAX = 3.4028235e38
_NATIVE: dict[str, Any] = {
    "null": type(None), "boolean": bool, "int": int, "long": int, "double": float, "string": str,
    "enum": str, "bytes": bytes, "fixed": bytes, "array": list, "map": dict, "record": dict,
}  # fmt: skip
_LOGICAL = (dt.date, dt.time, Decimal, UUID)


def _is_integer(datum: Any) -> bool:
    return isinstance(datum, Integral) and not isinstance(datum, bool)


def _is_real(datum: Any) -> bool:
    if isinstance(datum, bool) or not issubclass(type(datum), Real):
        return False
    try:
        return float(datum) == datum or isnan(datum)
    except OverflowError:
        return False


def _is_unicode(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def _scalar_test(node: AvroType) -> Callable[[Any], bool]:
    tests: dict[str, Callable[[Any], bool]] = {
        "null": lambda d: d is None,
        "boolean": lambda d: type(d) is bool,
        "int": lambda d: (type(d) is int or _is_integer(d)) and -(2**31) <= d < 2**31,
        "long": lambda d: (type(d) is int or _is_integer(d)) and -(2**63) <= d < 2**63,
        "float": lambda d: (isinstance(d, float) or _is_real(d)) and not _FLOAT_MAX < abs(d) < inf,
        "double": lambda d: isinstance(d, float) or _is_real(d),
        "string": lambda d: isinstance(d, str) and (d.isascii() or _is_unicode(d)),
        "bytes": lambda d: isinstance(d, (bytes, bytearray)),
        "fixed": lambda d: isinstance(d, (bytes, bytearray)) and len(d) == node.spec["size"],
        "enum": lambda d: d in node.spec["symbols"],
    }
    return tests[node.kind]


def _mismatch(node: AvroType, datum: Any) -> FieldError:
    return FieldError(f"is {datum!r:.80}, which does not fit the Avro type {node}")


@lru_cache(maxsize=1024)
def _attribute_names(cls: Any) -> dict[str, str]:
    fields = attributes_of(cls) if is_model(cls) else {}
    return {each.stored_name: name for name, each in fields.items()}


def _source_of(source: Any, name: str) -> Any:
    if isinstance(source, dict):
        return source.get(name)
    return getattr(source, _attribute_names(source.__class__).get(name, name), None)


class Writing:
    """Compiles the types of one schema. The functions raise FieldError.

    Args:
        from_model: whether data are dumped models, which may hold enum members and sets. Other
            data may name a branch as fastavro does: by ``(name, value)`` or a ``"-type"`` key.
        own: the codec's own type for each type of a wider schema. It decides which values are
            valid, what a default means, and which branch is chosen.
    """

    def __init__(self, *, from_model: bool, own: Mapping[AvroType, AvroType]) -> None:
        self._own_types = own
        self._from_model = from_model
        self._records: dict[AvroType, Prepare] = {}

    def compile(self, node: AvroType) -> Prepare:
        """Return the function that converts a datum for the type's wire schema."""
        if node.kind == "union":
            return self._choice(node) if node.is_choice else self._optional(node)
        compilers = {"record": self._record, "array": self._array, "map": self._map}
        prepare = self._records.get(node) or compilers.get(node.kind, self._scalar)(node)
        return self._logical(node, prepare) if node.logical else prepare

    def _own(self, node: AvroType) -> AvroType:
        return self._own_types.get(node, node)

    def _own_branches(self, node: AvroType) -> list[tuple[int, AvroType]]:
        """The branches that the codec declares, in its order, with their indexes in the union."""
        found = {self._own(each): (index, each) for index, each in enumerate(node.members)}
        return [found[each] for each in self._own(node).branches]

    def _scalar(self, node: AvroType) -> Prepare:
        fits = _scalar_test(self._own(node))

        def prepare(datum: Any, _: Any) -> Any:
            if fits(datum):
                return datum
            if self._from_model and isinstance(datum, Enum) and fits(datum.value):
                return datum.value
            raise _mismatch(node, datum)

        return prepare

    def _logical(self, node: AvroType, underlying: Prepare) -> Prepare:
        key, spec = node.logical, node.spec
        drops_time, drops_zone = key == "int-date", "-time-" in key or "-local-" in key
        is_instant = key.startswith("long-timestamp-")

        def prepare(datum: Any, source: Any) -> Any:
            if (drops_time and isinstance(datum, dt.datetime)) or (
                drops_zone and getattr(datum, "tzinfo", None)
            ):
                raise _mismatch(node, datum)
            try:
                plain = datum.value if self._from_model and isinstance(datum, Enum) else datum
                if is_instant and isinstance(plain, dt.datetime) and plain.tzinfo is None:
                    plain = in_utc(plain)  # fastavro would ignore ``fold``
                stored = LOGICAL_WRITERS[key](plain, spec) if key in LOGICAL_WRITERS else plain
                if stored is plain and key in LOGICAL_READERS:  # such as any str for a UUID
                    LOGICAL_READERS[key](stored, spec, None)
            except (ValueError, TypeError, AttributeError, ArithmeticError) as error:
                raise FieldError(f"{_mismatch(node, datum).args[0]}: {error}") from error
            return underlying(stored, source)

        return prepare

    def _record(self, node: AvroType) -> Prepare:
        defaults = {e["name"]: e["default"] for e in node.spec["fields"] if "default" in e}
        names, full_name = node.fields.keys(), node.spec["name"]

        def complete(datum: Any) -> dict[str, Any]:
            if not isinstance(datum, Mapping) or datum.get("-type", full_name) != full_name:
                raise _mismatch(node, datum)
            for name in datum:
                if name not in names and name != "-type":
                    raise FieldError(f"is not in the Avro record {node}").within(f".{name}")
            filled = dict(datum)
            for name in names - filled.keys():
                if name not in defaults:
                    raise FieldError("is missing").within(f".{name}")
                filled[name] = self._own(node).fields[name].default(defaults[name])
            return filled

        def prepare(datum: Any, source: Any) -> Any:
            if type(datum) is not dict or datum.keys() != names:
                datum = complete(datum)
            result = {}
            try:
                for name, field, needs_source in fields:
                    result[name] = field(datum[name], needs_source and _source_of(source, name))
            except FieldError as error:
                error.within(f".{name}")
                raise
            return result

        self._records[node] = prepare  # before the fields, which may refer to this record
        fields = [
            (name, self.compile(each), self._from_model and bool(each.choices()))
            for name, each in node.fields.items()
        ]
        return prepare

    def _array(self, node: AvroType) -> Prepare:
        item = self.compile(node.members[0])
        accepted = (Sequence, Set) if self._from_model else Sequence

        def prepare(datum: Any, source: Any) -> Any:
            if type(datum) is not list and (
                not isinstance(datum, accepted) or isinstance(datum, str | bytes | bytearray)
            ):
                raise _mismatch(node, datum)
            result: list[Any] = []
            ordered = source and isinstance(source, Sequence)
            try:
                result.extend(map(item, datum, chain(source, repeat(None)) if ordered else datum))
            except FieldError as error:
                error.within(f"[{len(result)}]")
                raise
            return result

        return prepare

    def _map(self, node: AvroType) -> Prepare:
        item = self.compile(node.members[0])

        def prepare(datum: Any, source: Any) -> Any:
            if type(datum) is not dict and not isinstance(datum, Mapping):
                raise _mismatch(node, datum)
            result = {}
            try:
                for key, each in datum.items():
                    if not (isinstance(key, str) and (key.isascii() or _is_unicode(key))):
                        raise FieldError("has a key that is not an Avro string")
                    result[key] = item(each, source and _source_of(source, key))
            except FieldError as error:
                error.within(f"[{key!r}]")
                raise
            return result

        return prepare

    def _named_branch(self, node: AvroType, datum: tuple[Any, ...]) -> int | None:
        """The index of the branch that a pair of a name and a value selects."""
        names = [each.spec["name"] if each.name else each.kind for each in node.members]
        is_pair = not self._from_model and len(datum) == 2 and datum[0] in names
        return names.index(datum[0]) if is_pair else None

    def _optional(self, node: AvroType) -> Prepare:
        members = [each for _, each in self._own_branches(node)]
        only = min(members, key=lambda each: each.kind == "null")
        branch, label, is_nullable = self.compile(only), only.label, len(members) > 1

        def prepare(datum: Any, source: Any) -> Any:
            if type(datum) is tuple and self._named_branch(node, datum) is not None:
                datum = datum[1]
            if datum is None and is_nullable:
                return "null", None
            return label, branch(datum, source)

        return prepare

    def _choice(self, node: AvroType) -> Prepare:
        branches = [
            (each, node.branch_label(index), str(index), self.compile(each))
            for index, each in self._own_branches(node)
        ]
        has_defaults = not self._from_model and any(
            "default" in field for each in node.members for field in each.spec.get("fields", ())
        )

        @lru_cache(maxsize=256)
        def ranked(datum: type, source: type) -> list[tuple[AvroType, str, str, Prepare]]:
            def rank(branch: AvroType) -> tuple[bool, ...]:
                native = _LOGICAL if branch.logical in LOGICAL_WRITERS else _NATIVE.get(branch.kind)
                is_other_class = self._from_model and bool(branch.name)
                return (
                    branch.name != source.__name__,
                    not issubclass(datum, native or ()),
                    is_other_class,
                    branch.kind == "float",  # it rounds
                )

            return sorted(branches, key=lambda each: rank(each[0]))

        def prepare(datum: Any, source: Any) -> Any:
            candidates, failure = ranked(datum.__class__, source.__class__), None
            if type(datum) is tuple and (index := self._named_branch(node, datum)) is not None:
                candidates, datum = [e for e in branches if e[0] is node.members[index]], datum[1]
            elif has_defaults and type(datum) is dict and "-type" not in datum:
                # Prefer a branch that adds no field.
                candidates = sorted(candidates, key=lambda each: len(each[0].fields) > len(datum))
            for _, label, key, branch in candidates:
                try:
                    return label, {key: branch(datum, source)}
                except FieldError as error:
                    failure = failure or error
            raise failure if failure and failure.path else _mismatch(self._own(node), datum)

        return prepare
