"""Decides whether a group has kept reading in the cluster that it should have left. Pure.

Links and migrations share this rule.
"""

from __future__ import annotations


def is_late_commit(on_source: int, on_target: int | None, last_copied: int | None) -> bool:
    """Whether a group has a commit in the former source that the target lacks.

    Without ``last_copied``, a lower offset on the target may be a rewind there, so it is accepted.
    """
    if on_source == last_copied:
        return False
    return on_target is None or (last_copied is not None and on_source > on_target)
