"""Limits duplicate entries in a request, so that a small request cannot cause a huge response."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from collections.abc import Container, Hashable, Sequence

DUPLICATES_MAX = 16


def check_duplicate_partitions(
    wanted: Sequence[Any], local_partitions: Container[tuple[str, int]]
) -> None:
    """Reject a fetch with too many duplicates of local partitions, since each costs a read.

    Raises:
        RefusedError: As `check_duplicates`.
    """
    if len(wanted) > DUPLICATES_MAX:
        named = ((each.topic, each.partition) for each in wanted)
        check_duplicates([each for each in named if each in local_partitions])


def check_duplicates(names: Sequence[Hashable]) -> None:
    """Reject a request with too many duplicate topics, partitions or groups.

    Raises:
        RefusedError: More than `DUPLICATES_MAX` of the names repeat an earlier one.
    """
    if len(names) > DUPLICATES_MAX and (count := len(names) - len(set(names))) > DUPLICATES_MAX:
        detail = f"{count} entries of the request repeat earlier ones; name each only once"
        raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
