"""Settings for the whole suite.

The Hypothesis profile is bounded so that the whole suite stays within minutes on two shared cores;
``HYPOTHESIS_PROFILE=deep`` looks a hundred times longer. A failing example prints how to repeat it.
"""

import faulthandler
import gc
import os
import signal
from pathlib import Path

import pytest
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


TESTS = Path(__file__).parent
SLOW = {TESTS / name for name in (TESTS / "slow.txt").read_text(encoding="utf-8").split()}
assert all(path.exists() for path in SLOW), "tests/slow.txt lists a missing file"
STDERR, TIMEOUT_S = pytest.StashKey[int](), pytest.StashKey[float]()


def pytest_addoption(parser):
    parser.addoption("--tier", choices=("fast", "slow"), help="slow: the files in tests/slow.txt")


def pytest_ignore_collect(collection_path, config):
    """Leave out the other tier's files. A file named on the command line always runs."""
    tier = config.getoption("--tier")
    if (
        tier
        and collection_path.match("test_*.py")
        and (collection_path in SLOW) != (tier == "slow")
    ):
        return True
    return None


def pytest_configure(config) -> None:
    """Let the programs that tests start receive Ctrl-C.

    A script's background job ignores SIGINT, and its children inherit that.
    """
    config.stash[STDERR] = os.dup(2)  # not captured now
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_finish() -> None:
    """Exempt the collected tests from garbage collections.

    A full collection over them takes 0.3 s, and stops every broker that runs in this process.
    """
    gc.collect()
    gc.freeze()


def exit_after_timeout(item):
    """Print all stacks and end this process if a test outlasts its timeout by a minute.

    An event loop can swallow pytest-timeout's exception, and a teardown after a failure has no
    timeout. pytest-xdist reports the test as failed, and starts another process.
    """
    if TIMEOUT_S in item.stash and not item.config.getoption("--pdb"):
        stderr = item.config.stash[STDERR]
        faulthandler.dump_traceback_later(item.stash[TIMEOUT_S] + 60, exit=True, file=stderr)


@pytest.hookimpl(optionalhook=True)
def pytest_timeout_set_timer(item, settings):
    item.stash[TIMEOUT_S] = settings.timeout
    exit_after_timeout(item)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    exit_after_timeout(item)
    try:
        return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()
