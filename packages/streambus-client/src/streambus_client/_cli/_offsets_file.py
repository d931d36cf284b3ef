"""The file of offsets that ``group offsets`` writes and ``group reset`` reads."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_client._types import TopicPartition
from streambus_client.errors import InputError
from streambus_client.inputs.documents import parse_json_values
from streambus_client.inputs.paths import source_name
from streambus_client.inputs.quantities import parse_integer
from streambus_client.inputs.text import read_text

if TYPE_CHECKING:
    from streambus_client.inputs.paths import AnyPath

_BYTES_MAX = 32 * 1024 * 1024
_NOT_OFFSETS = "is not what `streambus group offsets -o json` writes"


def read_offsets(path: AnyPath) -> dict[TopicPartition, int]:
    """Read a JSON array or JSON lines of offsets; partitions without an offset are left out.

    Raises:
        InputError: The file's format is invalid, or it has conflicting offsets for a partition.
        OSError: The file cannot be read.
    """
    source, text = source_name(path), read_text(path, _BYTES_MAX)
    try:
        values = parse_json_values(text, "it")
    except InputError as error:
        raise InputError(source, f"{_NOT_OFFSETS}: {error}") from None
    rows = [row for value in values for row in (value if isinstance(value, list) else [value])]
    found: dict[TopicPartition, int] = {}
    for number, row in enumerate(rows, 1):
        try:
            entry = _entry(row)
        except ValueError as error:
            raise InputError(source, f"{_NOT_OFFSETS}: entry {number}: {error}") from None
        if entry is not None and found.setdefault(*entry) != entry[1]:
            raise InputError(source, f"has two different offsets for {entry[0]}")
    return found


def _entry(row: Any) -> tuple[TopicPartition, int] | None:
    match row:
        case {"offset": None | "expired"}:
            return None
        case {"topic": str(topic), "partition": partition, "offset": offset}:
            return TopicPartition(topic, _integer(partition)), _integer(offset)
    raise ValueError("it needs a topic, a partition and an offset")


def _integer(value: object) -> int:
    return value if type(value) is int else parse_integer(str(value))
