"""Deletes objects one by one, so that a locked object does not keep the others."""

from __future__ import annotations

from copy import copy
from typing import TYPE_CHECKING

from streambus_broker.objects.sealing import OWNER

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.environment import ObjectStore

_FAILURES_MAX = 32
"""After this many failures in a row, the store probably refuses all deletions."""


async def delete_each(store: ObjectStore, names: Iterable[str]) -> dict[str, OSError]:
    """Delete objects; return the errors by name. The caller retries all names if there is one.

    Raises:
        OSError: The store cannot be read either.
    """
    failures: dict[str, OSError] = {}
    in_a_row = 0
    for name in names:
        try:
            await store.delete([name])
            in_a_row = 0
        except OSError as error:
            failures[name], in_a_row = copy(error), in_a_row + 1  # without the traceback
            await store.read(OWNER)
        if in_a_row == _FAILURES_MAX:
            break
    return failures
