"""Formats the progress of replica copies for the commands that show it."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from streambus_client._cli._output import format_duration
from streambus_client.inputs.quantities import format_size

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_client import CopyProgress, ReplicaCopy


def copy_rows(copies: Iterable[ReplicaCopy]) -> list[dict[str, Any]]:
    """Format replica copies as table rows."""
    return [
        {
            "partition": str(each.partition), "broker": each.node_id, "from": each.leader,
            "state": each.state, "copied": format_size(each.copied_bytes),
            "total": format_size(each.total_bytes), "rate": f"{format_size(each.bytes_per_s)}/s",
            "left": format_duration(each.seconds_left),
        }
        for each in copies
    ]  # fmt: skip


def copies_as_json(copies: Iterable[ReplicaCopy]) -> list[dict[str, Any]]:
    """Format replica copies as JSON objects."""
    return [{**asdict(each), "seconds_left": each.seconds_left} for each in copies]


def summarize_progress(progress: CopyProgress) -> str:
    """Summarise all replica copies in one sentence."""
    throttle = progress.throttle_bytes_per_s
    limit = "" if throttle < 0 else f", limit {format_size(throttle)}/s for each leader"
    if not progress.copies:
        return f"no replica is being copied{limit}"
    return (
        f"{len(progress.copies)} replica(s) are being copied: {format_size(progress.copied_bytes)}"
        f" of {format_size(progress.total_bytes)}, {format_size(progress.bytes_per_s)}/s{limit},"
        f" {format_duration(progress.seconds_left)} left"
    )
