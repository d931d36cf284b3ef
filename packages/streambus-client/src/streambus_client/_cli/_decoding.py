"""Shows schema-encoded keys and values as JSON."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client._cli._json_records import Json
from streambus_client._cli._runner import print_message
from streambus_client._frames.payloads import decode_payloads

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from streambus_client import Admin, RecordColumns


def decode_batches(batches: Iterable[RecordColumns], admin: Admin) -> Iterator[RecordColumns]:
    """Decode the keys and values that start with a schema id; report each problem only once.

    Other keys and values, and those that cannot be decoded, stay unchanged.
    """
    reported: set[str] = set()
    for columns in batches:
        found = [*columns.keys, *columns.values]
        for index, each in enumerate(decode_payloads(found, admin)):
            if each and not each.problem:
                found[index] = Json(each.text.encode())
            elif each and each.problem not in reported:
                reported.add(each.problem)
                print_message(f"not decoded (schema {each.schema_id}): {each.problem}")
        count = len(columns.values)
        yield columns._replace(keys=found[:count], values=found[count:])
