"""The Chromium of this machine, if it has one: Debian's package ``chromium``, or another."""

from __future__ import annotations

import os
import shutil

CHROMIUM = os.environ.get("STREAMBUS_TEST_CHROMIUM") or next(
    filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), ""
)
"""Its path; empty where there is none. The environment can name one."""
FLAGS = ("--no-sandbox", "--disable-dev-shm-usage")
"""The browser only visits the local broker, and often runs as root in a container."""
