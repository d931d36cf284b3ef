"""Shrinks the plan of a restore to a bounded download, for a restore test. Pure."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

from streambus_broker.backup.format import PackedObjects
from streambus_protocol import COORDINATION_TOPIC

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from random import Random

    from streambus_broker.backup.plan import PartitionPlan, RestorePlan
    from streambus_protocol import SavedObject

OBJECTS_MAX = 500
"""The most objects in a sample: a store bills each request, however small."""


def sample_plan(plan: RestorePlan, bytes_max: int, random: Random) -> RestorePlan:
    """Reduce a restore plan to all metadata and a random run of consecutive objects.

    An object is downloaded whole, because its digest covers all of it. So the limit applies to the
    objects' sizes. Consecutive objects hold a contiguous range of each of their partitions; the
    other partitions stay empty.

    Group offsets are a small part of a backup, so a run may miss the coordination log. Another
    object then supplies a range of it; the log's entries are self-contained. Only that object and
    one of the run may exceed the limit.
    """
    parts: dict[int, PartitionPlan] = {}
    objects, size_bytes = PackedObjects(), 0
    for saved in _choose_objects(plan, bytes_max, random):
        for piece in saved.pieces:
            key = piece.partition_id
            whole = plan.parts[key].end
            start = max(whole.start_offset, piece.base_offset)
            start = parts[key].end.start_offset if key in parts else start
            end = min(whole.end_offset, piece.next_offset)
            parts[key] = plan.parts[key]._replace(
                end=whole._replace(start_offset=start, end_offset=end)
            )
            size_bytes += piece.length
        objects.append(saved)
    return plan._replace(parts=parts, objects=objects, size_bytes=size_bytes)


def _choose_objects(plan: RestorePlan, bytes_max: int, random: Random) -> Iterator[SavedObject]:
    """Yield a run of objects, and a part of the coordination log if the run has none."""
    ids = {key for key, part in plan.parts.items() if part.topic == COORDINATION_TOPIC}
    sizes, with_offsets = [], []
    for index, saved in enumerate(plan.objects):
        sizes.append(saved.size_bytes)
        if any(piece.partition_id in ids for piece in saved.pieces):
            with_offsets.append(index)
    if not with_offsets:
        yield from islice(plan.objects, *_choose_run(sizes, bytes_max, OBJECTS_MAX, random))
        return
    extra = random.choice(with_offsets)
    first, stop = _choose_run(sizes, bytes_max - sizes[extra], OBJECTS_MAX - 1, random)
    yield from islice(plan.objects, first, stop)
    if not any(first <= index < stop for index in with_offsets):
        saved = next(islice(plan.objects, extra, None))
        yield saved._replace(pieces=tuple(one for one in saved.pieces if one.partition_id in ids))


def _choose_run(
    sizes: Sequence[int], bytes_max: int, count_max: int, random: Random
) -> tuple[int, int]:
    """Choose a random object, and extend the range of indexes backward and then forward."""
    if not sizes:
        return 0, 0
    first = random.randrange(len(sizes))
    stop, left = first + 1, bytes_max - sizes[first]
    while first > 0 and stop - first < count_max and sizes[first - 1] <= left:
        first, left = first - 1, left - sizes[first - 1]
    while stop < len(sizes) and stop - first < count_max and sizes[stop] <= left:
        stop, left = stop + 1, left - sizes[stop]
    return first, stop
