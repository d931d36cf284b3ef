"""The counters of the HTTP API, which exist even if `http.api` is never imported."""

from __future__ import annotations

from collections import Counter


class ApiCounters:
    """Plain counters, for metrics and for the shutdown.

    Attributes:
        responses: Responses, by HTTP status.
        refusals: Temporary refusals on any path of the port, by HTTP status.
        records_in: Records written.
        records_out: Records sent to readers.
        streams: Open event streams.
        pending_writes: POST requests that wait for leaders; a shutdown lets them finish.
    """

    def __init__(self) -> None:
        self.responses: Counter[str] = Counter()
        self.refusals = {"429": 0, "503": 0}
        self.records_in = self.records_out = self.streams = self.pending_writes = 0
