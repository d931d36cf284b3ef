"""Limits duplicate entries in a request, so that a small request cannot cause a huge response."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from collections.abc import Container, Hashable, Sequence

REPEATS_MAX = 16


def refuse_repeated_partitions(wanted: Sequence[Any], here: Container[tuple[str, int]]) -> None:
    """Reject a fetch with too many duplicates of local partitions, since each costs a read.

    Raises:
        RefusedError: As `refuse_repeats`.
    """
    if len(wanted) > REPEATS_MAX:
        named = ((each.topic, each.partition) for each in wanted)
        refuse_repeats([each for each in named if each in here])


def refuse_repeats(names: Sequence[Hashable]) -> None:
    """Reject a request with too many duplicate topics, partitions or groups.

    Raises:
        RefusedError: More than `REPEATS_MAX` of the names repeat an earlier one.
    """
    if len(names) > REPEATS_MAX and (count := len(names) - len(set(names))) > REPEATS_MAX:
        detail = f"{count} entries of the request repeat earlier ones; name each only once"
        raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
