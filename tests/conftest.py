"""Settings for the whole suite.

Hypothesis tries the same few examples in every run. ``HYPOTHESIS_PROFILE=deep`` tries a hundred
times as many, and new ones each time. A failing example prints how to repeat it.
"""

import contextlib
import faulthandler
import gc
import importlib
import os
import signal
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from streambus_client._logs import wait_for_log
from tests.support import violations

violations.enable_checks()  # before any test module imports the broker

settings.register_profile(
    "default",
    max_examples=40,
    deadline=None,  # timings belong in bench/
    derandomize=True,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile(
    "deep", parent=settings.get_profile("default"), max_examples=4000, derandomize=False
)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "default"))
if settings().derandomize:
    # Hypothesis also draws the literals of all imported modules, which vary with the tests that ran
    # before. It has no setting for that.
    providers.is_local_module_file = lambda _path: False


TESTS = Path(__file__).parent
SLOW = {TESTS / name for name in (TESTS / "slow.txt").read_text(encoding="utf-8").split()}
assert all(path.exists() for path in SLOW), "tests/slow.txt lists a missing file"
TIER_MARKERS = {"real-time": "real_time", "mutant-search": "mutant_search"}
STDERR, TIMEOUT_S = pytest.StashKey[int](), pytest.StashKey[float]()
FAILURES_FILE = os.environ.pop("FAILED_TESTS_FILE", None)  # workers and nested runs must not write
COSTS_FILE = os.environ.pop("TEST_COSTS_FILE", None)
CPU_S = pytest.StashKey[float]()


def pytest_addoption(parser):
    parser.addoption(
        "--tier",
        choices=("fast", "slow", *TIER_MARKERS),
        help="slow: the files in tests/slow.txt; real-time, mutant-search: the tests so marked",
    )


def pytest_ignore_collect(collection_path, config):
    """Leave out the other tiers' files. A file named on the command line always runs."""
    tier = config.getoption("--tier")
    if not (tier and collection_path.match("test_*.py")):
        return None
    if tier in TIER_MARKERS:
        return f"mark.{TIER_MARKERS[tier]}".encode() not in collection_path.read_bytes() or None
    return (collection_path in SLOW) != (tier == "slow") or None


def pytest_collection_modifyitems(config, items):
    """Run the tests that have a tier's marker in that tier, and in no other."""
    if tier := config.getoption("--tier"):
        selected, others = [], []
        for item in items:
            marker = next(filter(item.get_closest_marker, TIER_MARKERS.values()), None)
            (selected if marker == TIER_MARKERS.get(tier) else others).append(item)
        config.hook.pytest_deselected(items=others)
        items[:] = selected


def pytest_configure(config) -> None:
    """Let the programs that tests start receive Ctrl-C.

    A script's background job ignores SIGINT, and its children inherit that.
    """
    config.stash[STDERR] = os.dup(2)  # not captured now
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Add the CPU time since the previous report, with that of the child processes that ended."""
    report = yield
    used = sum(os.times()[:4])
    report.cpu_s = used - item.config.stash.get(CPU_S, used)
    item.config.stash[CPU_S] = used
    return report


def pytest_runtest_logreport(report):
    if COSTS_FILE is not None:
        cpu_s = getattr(report, "cpu_s", 0)  # a worker that crashed has reported none
        with open(COSTS_FILE, "a", encoding="utf-8") as file:
            print(f"{cpu_s:.2f} {report.duration:.2f} {report.outcome} {report.nodeid}", file=file)


def pytest_terminal_summary(terminalreporter):
    """List each failure with its error's first and last line, for the end of ``.ci/run``."""
    if FAILURES_FILE is None:
        return
    with open(FAILURES_FILE, "a", encoding="utf-8", errors="replace") as file:
        for report in terminalreporter.getreports("failed") + terminalreporter.getreports("error"):
            error = str(getattr(report.longrepr, "reprcrash", None) or report.longrepr)
            lines = error.partition("Enable tracemalloc")[0].strip().splitlines()
            shown = (line[:400] for line in lines[:1] + lines[1:][-1:])
            print(report.nodeid, *shown, sep="\n    ", file=file)


def precompile_share(config):
    """Import this worker's share of the tier's files, which caches their rewritten assertions.

    In a new clone, all workers would otherwise compile every file at the same moment.
    """
    worker = getattr(config, "workerinput", None)
    if worker is None or config.args_source != config.ArgsSource.TESTPATHS:
        return
    files = [each for each in TESTS.rglob("test_*.py") if not pytest_ignore_collect(each, config)]
    number = int(worker["workerid"].removeprefix("gw"))
    for file in sorted(files)[number :: worker["workercount"]]:
        with contextlib.suppress(Exception, pytest.skip.Exception):  # the collection reports it
            importlib.import_module(".".join(file.relative_to(TESTS.parent).with_suffix("").parts))


def freeze_survivors():
    """Exempt what outlives a test file, such as modules and caches, from later collections."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_collection(session):
    """Exempt the collected tests from garbage collections, and make those less frequent.

    A full collection over the tests takes 0.3 s, and stops every broker that runs in this process.
    """
    gc.disable()
    try:
        precompile_share(session.config)
        return (yield)
    finally:
        freeze_survivors()
        gc.set_threshold(10_000, 5, 20)
        gc.enable()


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
def pytest_runtest_call():
    with violations.raised():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item, nextitem):
    exit_after_timeout(item)
    try:
        with violations.raised():
            return (yield)
    finally:
        if nextitem is not None and nextitem.path != item.path:
            freeze_survivors()
        faulthandler.cancel_dump_traceback_later()


class _LogCapture(pytest.LogCaptureFixture):
    @property
    def handler(self):
        wait_for_log()
        return super().handler


@pytest.fixture
def caplog(caplog):
    """The captured log, with the messages that the clients' log thread has yet to deliver."""
    caplog.__class__ = _LogCapture
    return caplog
