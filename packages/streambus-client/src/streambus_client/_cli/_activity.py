"""Reports a command's activity on standard error, once it takes longer than a second.

Clients report their own waits: see ``_StderrHandler`` in ``_runner``.
"""

from __future__ import annotations

import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

from streambus_client._cli._runner import print_message

if TYPE_CHECKING:
    from collections.abc import Iterator

_FIRST_REPORT_S = 1.0
_REPORT_INTERVAL_S = 10.0


@contextmanager
def report_activity(what: str) -> Iterator[None]:
    """Report the block's activity after a second, and then every ten seconds.

    Args:
        what: the activity to report.
    """
    ended = threading.Event()

    def report() -> None:
        pause_s = _FIRST_REPORT_S
        while not ended.wait(pause_s):
            print_message(what)
            pause_s = _REPORT_INTERVAL_S

    threading.Thread(target=report, name="streambus-waiting", daemon=True).start()
    try:
        yield
    finally:
        ended.set()
