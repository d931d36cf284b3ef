"""The garbage collection policy of a broker process.

A collection stops all threads for a time that is proportional to the objects that it visits. A
large broker has a million objects, and hardly any of them is cyclic garbage.

Rules:
    1. The survivors of the two young generations are frozen, so no automatic collection visits
       more than a few ten thousand objects. Reference counting still frees frozen objects.
    2. Only a full collection finds cycles among frozen objects. It runs when the heap has grown by
       50%, excluding the growth expected from new partitions, groups and connections.
"""

from __future__ import annotations

import gc
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

CHECK_S = 30.0
_THRESHOLDS = (5_000, 2, 1_000_000)
_GROWTH_MAX = 1.5
_BLOCKS_PER_ITEM = 40
"""The approximate memory allocations per partition; groups and connections need fewer."""


def tune_collector() -> None:
    """Exempt long-lived objects from automatic garbage collection (`gc.freeze`).

    This applies to all existing objects, and to later objects that survive the young generations.
    """
    gc.freeze()
    gc.set_threshold(*_THRESHOLDS)
    gc.callbacks.append(_freeze_survivors)
    gc.enable()


def _freeze_survivors(phase: str, info: Mapping[str, int]) -> None:
    if phase == "stop" and info["generation"]:
        gc.freeze()


class FullCollections:
    """Runs a full garbage collection when the heap grows faster than the broker's state.

    Args:
        count_items: Returns the number of partitions, groups, offsets and connections.
    """

    def __init__(self, count_items: Callable[[], int]) -> None:
        self._count_items = count_items
        self._items, self._blocks = count_items(), sys.getallocatedblocks()
        self._was_large = False

    def check(self) -> None:
        """Run a full garbage collection if the heap exceeds its limit in two consecutive checks.

        A single high reading may be only a temporary spike caused by a large response.
        """
        explained = _BLOCKS_PER_ITEM * max(0, self._count_items() - self._items)
        is_large = sys.getallocatedblocks() > _GROWTH_MAX * self._blocks + explained
        if is_large and self._was_large:
            gc.unfreeze()
            gc.collect()
            self._items, self._blocks = self._count_items(), sys.getallocatedblocks()
        self._was_large = is_large and not self._was_large
