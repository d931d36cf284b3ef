"""Shrinks the plan of a restore to a bounded download, for a restore test. Pure."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

from streambus_broker.backup.format import PackedObjects
from streambus_protocol import COORDINATION_TOPIC

if TYPE_CHECKING:
    from collections.abc import Sequence
    from random import Random

    from streambus_broker.backup.plan import PartitionPlan, RestorePlan

OBJECTS_MAX = 500
"""The most objects in a sample: a store bills each request, however small."""


def sample_plan(plan: RestorePlan, bytes_max: int, random: Random) -> RestorePlan:
    """Reduce a restore plan to all metadata and a random run of consecutive objects.

    An object is downloaded whole, because its digest covers all of it. So the limit applies to the
    objects' sizes, and only a single object may exceed it. Consecutive objects hold a contiguous
    range of each of their partitions; the other partitions stay empty.
    """
    first, stop = _choose_run([each.size_bytes for each in plan.objects], bytes_max, random)
    parts: dict[int, PartitionPlan] = {}
    objects, size_bytes = PackedObjects(), 0
    for saved in islice(plan.objects, first, stop):
        pieces = []
        for piece in saved.pieces:
            key = piece.partition_id
            whole = plan.parts[key].end
            start = max(whole.start_offset, piece.base_offset)
            start = parts[key].end.start_offset if key in parts else start
            if plan.parts[key].topic == COORDINATION_TOPIC and start > whole.start_offset:
                continue  # entries of the coordination log build on the earlier ones
            end = min(whole.end_offset, piece.next_offset)
            parts[key] = plan.parts[key]._replace(
                end=whole._replace(start_offset=start, end_offset=end)
            )
            pieces.append(piece)
            size_bytes += piece.length
        objects.append(saved._replace(pieces=tuple(pieces)))
    return plan._replace(parts=parts, objects=objects, size_bytes=size_bytes)


def _choose_run(sizes: Sequence[int], bytes_max: int, random: Random) -> tuple[int, int]:
    """Choose a random object, and extend the range of indexes backward and then forward."""
    if not sizes:
        return 0, 0
    first = random.randrange(len(sizes))
    stop, left = first + 1, bytes_max - sizes[first]
    while first > 0 and stop - first < OBJECTS_MAX and sizes[first - 1] <= left:
        first, left = first - 1, left - sizes[first - 1]
    while stop < len(sizes) and stop - first < OBJECTS_MAX and sizes[stop] <= left:
        stop, left = stop + 1, left - sizes[stop]
    return first, stop
