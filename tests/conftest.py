"""Settings for the whole suite.

The Hypothesis profile is bounded so that the whole suite stays within minutes on two shared cores;
``HYPOTHESIS_PROFILE=deep`` looks a hundred times longer. A failing example prints how to repeat it.
"""

import gc
import os
import signal

from hypothesis import HealthCheck, settings

settings.register_profile(
    "default",
    max_examples=40,
    deadline=None,  # timings belong in bench/
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile("deep", parent=settings.get_profile("default"), max_examples=4000)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "default"))


def pytest_configure() -> None:
    """Let the programs that tests start receive Ctrl-C.

    A script's background job ignores SIGINT, and its children inherit that.
    """
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_finish() -> None:
    """Exempt the collected tests from garbage collections.

    A full collection over them takes 0.3 s, and stops every broker that runs in this process.
    """
    gc.collect()
    gc.freeze()
