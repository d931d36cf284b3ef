"""Shrinks the plan of a restore to a number of bytes, for a restore test. Pure."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from streambus_broker.backup.format import PackedObjects
from streambus_protocol import COORDINATION_TOPIC

if TYPE_CHECKING:
    from random import Random

    from streambus_broker.backup.plan import PartitionPlan, RestorePlan


def sample_plan(plan: RestorePlan, bytes_max: int, random: Random) -> RestorePlan:
    """Reduce a restore plan to all metadata and about ``bytes_max`` of randomly chosen partitions.

    For the first partition that exceeds the limit, a random range of its log is restored. The
    remaining partitions stay empty. Both ends of the range are extended to the boundaries of
    uploaded ranges, so the result may exceed the limit.
    """
    windows = _choose_byte_ranges(plan, bytes_max, random)
    parts: dict[int, PartitionPlan] = {}
    objects, size_bytes = PackedObjects(), 0
    passed: Counter[int] = Counter()
    for saved in plan.objects:
        pieces = []
        for piece in saved.pieces:
            key = piece.partition_id
            first, stop = windows.get(key, (0, 0))
            before, passed[key] = passed[key], passed[key] + piece.length
            if before < stop and passed[key] > first:
                whole = plan.parts[key].end
                start = max(whole.start_offset, piece.base_offset)
                start = parts[key].end.start_offset if key in parts else start
                end = min(whole.end_offset, piece.next_offset)
                parts[key] = plan.parts[key]._replace(
                    end=whole._replace(start_offset=start, end_offset=end)
                )
                pieces.append(piece)
                size_bytes += piece.length
        if pieces:
            objects.append(saved._replace(pieces=tuple(pieces)))
    return plan._replace(parts=parts, objects=objects, size_bytes=size_bytes)


def _choose_byte_ranges(
    plan: RestorePlan, bytes_max: int, random: Random
) -> dict[int, tuple[int, int]]:
    """Choose which byte range of each partition's backup to restore as a sample."""
    sizes: Counter[int] = Counter()
    for saved in plan.objects:
        for piece in saved.pieces:
            sizes[piece.partition_id] += piece.length
    windows, left = {}, bytes_max
    for key in random.sample(sorted(sizes), len(sizes)):
        taken = min(left, sizes[key])
        if not taken:
            continue
        # Entries of the coordination log build on the earlier ones.
        needs_prefix = plan.parts[key].topic == COORDINATION_TOPIC
        first = 0 if needs_prefix else random.randint(0, sizes[key] - taken)
        windows[key] = (first, first + taken)
        left -= taken
    return windows
