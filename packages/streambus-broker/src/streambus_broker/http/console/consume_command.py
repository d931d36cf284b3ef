"""The ``streambus consume`` command that prints the records of a search. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.http.console.formatting import shell_quote
from streambus_broker.http.console.predicates import Bounds, bounds_of
from streambus_broker.http.console.query import And

if TYPE_CHECKING:
    from collections.abc import Sequence

    from streambus_broker.http.console.partition_reader import PartitionRange
    from streambus_broker.http.console.query import Node


def consume_command(
    topic: str,
    extents: Sequence[PartitionRange],
    node: Node,
    *,
    count: int,
    now_ms: int,
    decode: bool,
) -> tuple[str, bool]:
    """Return the CLI command for a search, and whether it omits any search condition.

    The command filters only by partition, offset and time.

    Args:
        topic: The topic's name.
        extents: The readable offset range of each partition.
        node: The parsed query.
        count: The number of records per page.
        now_ms: The current time; ``--until`` is omitted if it would be in the future.
        decode: Whether to add ``--decode``, for records that carry schema ids.
    """
    bounds = bounds_of(node)
    words = ["streambus consume", shell_quote(topic)]
    words += [f"-p {each}" for each in sorted(bounds.partitions or ())]
    is_partial = not _has_only_bounds(node) or bounds.partitions == frozenset()
    start, stop = max(bounds.offset_min, 0), bounds.offset_stop
    only = next((each for each in extents if each.partition in (bounds.partitions or ())), None)
    if only is not None and stop is not None:
        stop = min(stop, only.stop)
    if bounds.since_ms is not None:
        words.append(f"-o @{bounds.since_ms}")
        is_partial |= bool(start) or stop is not None
    elif only is not None and stop is not None and stop > max(start, only.start):
        start = max(start, only.start, stop - count)
        words.append(f"-o {start} -n {stop - start}")
        is_partial |= bounds.until_ms is not None
    else:
        words.append(f"-o {start}" if start else f"--tail {count}")
        is_partial |= stop is not None
    if bounds.until_ms is not None and bounds.until_ms <= now_ms:
        words.append(f"--until {bounds.until_ms}")
    words += ["-e", "--decode"] if decode else ["-e"]
    return " ".join(words), is_partial


def _has_only_bounds(node: Node) -> bool:
    """Whether a query has only conditions on partition, offset and time."""
    if isinstance(node, And):
        return all(map(_has_only_bounds, node.parts))
    return bounds_of(node) != Bounds()
