"""The result of a verification, for machines and for human sign-off."""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Sequence

    from streambus_migrate.checking.verifier import PartitionProof
    from streambus_migrate.plan import Plan

FORMAT = 1


def make_report(
    plan: Plan, proofs: Sequence[PartitionProof], groups: Sequence[dict[str, Any]], time: str
) -> dict[str, Any]:
    """Build the report of a verification.

    Args:
        plan: The migration plan.
        proofs: The comparison result of each partition.
        groups: The result of `compare_groups`.
        time: The time of the verification, in ISO 8601.

    Returns:
        The report, to be written as JSON. ``holds`` is true if the records copied so far match.
        ``whole`` is true if, in addition, nothing is left to copy, and no group is behind its
        source offsets. ``seal`` is the SHA-256 of all other fields (see `seal_of`). A report that
        was changed afterwards no longer matches this hash.
    """
    report: dict[str, Any] = {
        "format": FORMAT,
        "time": time,
        "source": {"brokers": plan.source, "cluster": plan.source_cluster},
        "target": {"brokers": plan.target},
        "holds": all(proof.holds for proof in proofs),
        "whole": all(proof.is_whole for proof in proofs) and all(each["holds"] for each in groups),
        "records": sum(proof.records for proof in proofs),
        "partitions": [
            asdict(proof) | {"holds": proof.holds, "whole": proof.is_whole} for proof in proofs
        ],
        "groups": list(groups),
    }
    return report | {"seal": seal_of(report)}


def seal_of(report: dict[str, Any]) -> str:
    """Return the checksum of a report's fields other than ``seal``, as compact, sorted JSON."""
    content = {key: value for key, value in report.items() if key != "seal"}
    text = json.dumps(content, sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(text.encode()).hexdigest()
