"""Deduplicates audit events: the first is logged at once, and repetitions are counted. Pure."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator

QUIET_S = 60.0
KINDS_MAX = 1_000
REFUSALS_PER_CALLER_MAX = 100
"""The most distinct denied requests tracked for one caller.

Without this limit, one caller could fill the table of events. All other callers' events would then
be counted together as ``others``.
"""


class Event(NamedTuple):
    """An event; equal events are logged once.

    Attributes:
        event: Its kind, such as ``refusal``.
        who: The caller, such as ``user bob``.
        address: The caller's address.
        what: The request or the action.
    """

    event: str
    who: str
    address: str
    what: str


class Tally:
    """Counts repeated events. Too many distinct ones are counted together as ``others``."""

    def __init__(self) -> None:
        self._known: dict[Event, list[float]] = {}
        self._kinds: Counter[tuple[str, str]] = Counter()  # by event and caller

    def is_new(self, happening: Event, now_s: float) -> Event | None:
        """Count an event; return the event to log at once, or None for a repetition.

        Args:
            happening: The event.
            now_s: Monotonic time.
        """
        has_many = self._kinds[happening[:2]] >= REFUSALS_PER_CALLER_MAX
        if happening.event == "refusal" and has_many and happening not in self._known:
            happening = happening._replace(address="", what="others")
        if len(self._known) >= KINDS_MAX and happening not in self._known:
            happening = Event(happening.event, "others", "", "")
        known = self._known.get(happening)
        if known is not None:
            known[1] += 1
            return None
        self._known[happening] = [now_s, 0]
        self._kinds[happening[:2]] += 1
        return happening

    def ended(self, now_s: float) -> Iterator[tuple[Event, int]]:
        """Yield each event whose one-minute counting window has ended, with its repeat count."""
        for happening, (began_s, count) in list(self._known.items()):
            if now_s - began_s >= QUIET_S:
                del self._known[happening]
                self._kinds[happening[:2]] -= 1
                if not self._kinds[happening[:2]]:
                    del self._kinds[happening[:2]]
                if count:
                    yield happening, int(count)
