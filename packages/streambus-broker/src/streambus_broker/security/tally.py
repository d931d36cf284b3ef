"""Deduplicates audit events: the first is logged at once, and repetitions are counted. Pure."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator

WINDOW_S = 60.0
DISTINCT_EVENTS_MAX = 1_000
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


class EventDeduplicator:
    """Counts repeated events. Too many distinct ones are counted together as ``others``."""

    def __init__(self) -> None:
        self._windows: dict[Event, list[float]] = {}
        self._distinct_counts: Counter[tuple[str, str]] = Counter()  # by event and caller

    def record(self, event: Event, now_s: float) -> Event | None:
        """Count an event; return the event to log at once, or None for a repetition.

        Args:
            event: The event.
            now_s: Monotonic time.
        """
        has_many = self._distinct_counts[event[:2]] >= REFUSALS_PER_CALLER_MAX
        if event.event == "refusal" and has_many and event not in self._windows:
            event = event._replace(address="", what="others")
        if len(self._windows) >= DISTINCT_EVENTS_MAX and event not in self._windows:
            event = Event(event.event, "others", "", "")
        window = self._windows.get(event)
        if window is not None:
            window[1] += 1
            return None
        self._windows[event] = [now_s, 0]
        self._distinct_counts[event[:2]] += 1
        return event

    def pop_expired(self, now_s: float) -> Iterator[tuple[Event, int]]:
        """Yield each event whose one-minute counting window has ended, with its repeat count."""
        for event, (began_s, count) in list(self._windows.items()):
            if now_s - began_s >= WINDOW_S:
                del self._windows[event]
                self._distinct_counts[event[:2]] -= 1
                if not self._distinct_counts[event[:2]]:
                    del self._distinct_counts[event[:2]]
                if count:
                    yield event, int(count)
