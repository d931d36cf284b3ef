"""Parses JSON values: many at once with Arrow, or singly with the standard library.

`parse_one` defines the result. `parse_many` is a fast path, which declines anything unusual.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.json

from streambus_client._frames.shapes import ListOf, arrow_type
from streambus_client._frames.text import from_json, to_json
from streambus_client.inputs.framing import without_id
from streambus_client.inputs.numbers import EXACT_MAX, prints_as

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from streambus_client._frames.shapes import Shape

_NESTING_MAX = 200
"""Far enough below the recursion limit that an accepted value can be formatted again."""
_LONG_NUMBER = r"-?([0-9.]{17}|[0-9.]+[eE][-+]?[0-9]{3})"
"""The start of each number that a double may round."""
_FRACTION = r"^-?[0-9]+(\.[0-9]+|(\.[0-9]+)?[eE][-+]?[0-9]+)$"
_SEPARATORS = bytes.maketrans(b",:[]{}", b"      ")


def parse_one(data: bytes, loads: Callable[[str], Any] = from_json) -> dict[str, Any]:
    """Parse a JSON object, with or without Confluent's framing.

    Raises:
        ValueError: the data is anything else.
    """
    try:
        value = loads(_unframe(data).decode())
    except (ValueError, RecursionError) as error:
        raise ValueError(f"invalid JSON: {error}") from error
    if not isinstance(value, dict):
        raise ValueError("it is not a JSON object")
    if data.count(b"[") + data.count(b"{") > _NESTING_MAX and _nesting(value) > _NESTING_MAX:
        raise ValueError(f"it is nested more than {_NESTING_MAX} levels deep")
    if b"\\ud" in data or b"\\uD" in data:
        to_json(value).encode()  # rejects half a surrogate pair
    return value


def _nesting(value: Any) -> int:
    depth, level = 0, [value]
    while level:
        groups = [each.values() if isinstance(each, dict) else each for each in level]
        level = [each for group in groups for each in group if isinstance(each, dict | list)]
        depth += 1
    return depth


def _unframe(data: bytes) -> bytes:
    return without_id(data).strip(b" \t\r\n")


def parse_many(values: Sequence[bytes | None], shape: Shape, *, exact: bool = False) -> Any:
    """Parse objects that fit a shape into a struct array; None if any value does not.

    Arrow reads a stream of documents, so a broken value could merge with its neighbour, or yield
    two rows. But if every value is enclosed in braces, no document spans two values: JSON never
    has ``}``, a line break and ``{`` in a row. Then equal counts prove one row for each value.

    With ``exact``, a fraction whose digits a float would change does not fit.
    """
    if not isinstance(shape, dict) or not shape:
        return None
    lines: Sequence[Any] = values
    if not _are_braced(lines):
        lines = [b"{}" if each is None else _unframe(each) for each in values]
        if not _are_braced(lines):
            return None
    data = b"\n".join([*lines, b""])
    if b"\0" in data:  # some versions of the parser stop there
        return None
    try:
        table = pyarrow.json.read_json(
            pa.BufferReader(data),
            pyarrow.json.ReadOptions(use_threads=False, block_size=len(data) + 1),
            pyarrow.json.ParseOptions(
                explicit_schema=pa.schema(arrow_type(shape)), unexpected_field_behavior="error"
            ),
        )
        table.validate(full=True)  # checks UTF-8
    except pa.ArrowInvalid, pa.ArrowNotImplementedError:
        return None
    if table.num_rows != len(values):
        return None
    rows = table.combine_chunks().to_batches()[0].to_struct_array()
    if exact and _has_floats(shape) and _has_rounded_number(data):
        return None
    return rows if _is_exact(rows, shape) else None


def _has_floats(shape: Shape) -> bool:
    if isinstance(shape, dict):
        return any(map(_has_floats, shape.values()))
    return (
        _has_floats(shape.item) if isinstance(shape, ListOf) else shape in ("float", "long float")
    )


def _has_rounded_number(data: bytes) -> bool:
    """Whether valid JSON has a word, perhaps within a string, that a double would round."""
    if not pc.match_substring_regex(pa.array([data]), rf"[:,\[\s]{_LONG_NUMBER}").true_count:
        return False
    words = pc.ascii_split_whitespace(
        pa.array([data.translate(_SEPARATORS)], pa.string())
    ).flatten()
    words = words.filter(pc.and_(pc.greater(words, "-"), pc.greater(pc.binary_length(words), 4)))
    words = words.filter(pc.match_substring_regex(words, _FRACTION))
    words = words.filter(pc.not_equal(words, words.cast(pa.float64()).cast(pa.string())))
    words = words.filter(pc.match_substring_regex(words, _LONG_NUMBER))
    return not all(prints_as(float(each), each) for each in words.to_pylist())


def _are_braced(values: Sequence[bytes | None]) -> bool:
    array = pa.array(values, pa.large_binary())
    braced = pc.and_(pc.starts_with(array, "{"), pc.ends_with(array, "}"))
    return bool(braced.true_count == len(values))


def _is_exact(array: Any, shape: Shape) -> bool:
    """Whether no number is so large that it may need a wider shape."""
    if isinstance(shape, dict):
        return all(map(_is_exact, array.flatten(), shape.values()))
    if isinstance(shape, ListOf):
        return _is_exact(array.flatten(), shape.item)
    if shape not in ("int", "float", "long float"):
        return True
    return all(abs(each or 0) < EXACT_MAX for each in pc.min_max(array).as_py().values())
