"""The id range of a registry that copies another one, by a link or in a migration. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.schemas import ID_MAX

if TYPE_CHECKING:
    from collections.abc import Collection

    from streambus_broker.controller.schemas import Schemas

RANGE_IDS = 1_000_000
"""The size of a schema id range; linked clusters allocate their ids from different ranges."""


def next_local_id(schemas: Schemas, source_ids: Collection[int], *, is_greater: bool) -> int:
    """The next id for this cluster's own schemas.

    Args:
        schemas: This cluster's registry.
        source_ids: The ids that the source is known to use.
        is_greater: Whether this cluster's id sorts after the source's. This selects odd or even id
            ranges, so two clusters that copy each other never choose the same range.
    """
    next_id = schemas.next_id
    new = [each for each in source_ids if each not in schemas.records]
    if next_id >= RANGE_IDS and all(abs(each - next_id) >= RANGE_IDS // 2 for each in new):
        return next_id
    highest = max(next_id, *source_ids, *schemas.records, 0)
    number = highest // RANGE_IDS + 2
    first = (number + (number + is_greater) % 2) * RANGE_IDS
    return first if first + RANGE_IDS <= ID_MAX else next_id
