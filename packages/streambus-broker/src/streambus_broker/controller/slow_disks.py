"""Finds brokers whose disks are persistently much slower than the other brokers' disks. Pure.

Each broker times its own syncs, so distance does not count. The limit is relative to the median of
the other hosts, so no disk is slow while most disks are.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

from streambus_broker.median import median_high

if TYPE_CHECKING:
    from collections.abc import Collection

    from streambus_broker.controller.brokers import BrokerRecord

CHECK_INTERVAL_S = 0.5
_SLOW_MS_MIN, _SLOW_FACTOR = 100, 8
_MAINTENANCE_MS_MIN, _MAINTENANCE_FACTOR = 20, 3
_SLOW_CHECKS = 10
_RECOVERY_S_MIN, _RECOVERY_S_MAX = 15.0, 480.0
_RELAPSE_S = 600.0


def is_outlier(broker: BrokerRecord, sync_ms: int, others_ms: Collection[int]) -> bool:
    """Whether a broker's latest sync took much longer than those of the other hosts."""
    if not others_ms:
        return False
    usual_ms = median_high(others_ms)
    if broker.maintenance:
        limit_ms = max(_MAINTENANCE_MS_MIN, _MAINTENANCE_FACTOR * usual_ms)
    else:
        limit_ms = max(_SLOW_MS_MIN, _SLOW_FACTOR * usual_ms)
    # Hysteresis: a disk near the limit must not alternate between the two states.
    return sync_ms >= (limit_ms / 2 if broker.slow_disk else limit_ms)


@dataclass(slots=True)
class DiskHistory:
    """Decides from periodic samples when a disk is marked as slow, and when it has recovered.

    Samples are counted instead of timed, so a pause of the controller is no evidence.

    Attributes:
        evidence: Samples that contradict the current mark, less those that confirm it.
    """

    evidence: int = 0
    _was_marked: bool = False
    _recovery_s: float = _RECOVERY_S_MIN
    _recovered_s: float = -math.inf

    def should_change(self, now_s: float, *, is_marked: bool, is_slow: bool) -> bool:
        """Add a sample; return whether the mark should be set or cleared."""
        if is_marked != self._was_marked:
            self._was_marked, self.evidence = is_marked, 0
            if not is_marked:
                self._recovered_s = now_s
            elif now_s - self._recovered_s < _RELAPSE_S:
                self._recovery_s = min(2 * self._recovery_s, _RECOVERY_S_MAX)
            else:
                self._recovery_s = _RECOVERY_S_MIN
        needed = round(self._recovery_s / CHECK_INTERVAL_S) if is_marked else _SLOW_CHECKS
        if is_slow != is_marked:
            self.evidence = min(self.evidence + 1, needed)
        else:
            self.evidence = max(self.evidence - (_SLOW_CHECKS if is_marked else 1), 0)
        return self.evidence == needed
