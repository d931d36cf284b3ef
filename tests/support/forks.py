"""Runs test code in a forked child, with and without Python's fork hooks."""

from __future__ import annotations

import ctypes
import functools
import os
import signal
import sys
import threading
import time
import traceback

import psutil
import pytest

if not hasattr(os, "fork"):
    pytest.skip("Windows cannot fork", allow_module_level=True)

CHILD_S_MAX = 60


def fork_in_c():
    """Fork as uWSGI does: the C library forks, and Python runs no hook.

    Nothing repairs the GIL in the child, so no other thread may be waiting for it. Call this in a
    test that runs `alone`, while its threads are idle.
    """
    fork = ctypes.PyDLL(None).fork
    wait_for_idle_threads()
    return fork()


def wait_for_idle_threads():
    """Wait until no other thread of this process runs, or waits for the disk."""
    process = psutil.Process()
    own_id = threading.get_native_id()
    while True:
        time.sleep(0.02)
        others = [each.id for each in process.threads() if each.id != own_id]
        if not any(map(_is_busy, others)):
            return


def _is_busy(thread_id):
    try:
        return sys.platform == "linux" and psutil.Process(thread_id).status() != "sleeping"
    except psutil.NoSuchProcess:
        return False


FORKS = [pytest.param(os.fork, id="os.fork"), pytest.param(fork_in_c, id="fork in C")]


def in_child(work, fork=os.fork):
    """Run ``work`` in a forked child, and return its result or its error as text."""
    reading, writing = os.pipe()
    child = fork()
    if not child:
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(CHILD_S_MAX)
            try:
                answer = repr(work())
            except BaseException as error:  # noqa: BLE001 - report any exception to the parent
                answer = f"{type(error).__name__}: {error}"
            os.write(writing, answer.encode())
        finally:
            os._exit(0)
    os.close(writing)
    with os.fdopen(reading, "rb") as pipe:
        text = pipe.read().decode()
    os.waitpid(child, 0)
    return text


def alone(test):
    """Run a test in a process that has none of the threads of pytest and its fixtures."""

    @functools.wraps(test)
    def run(**arguments):
        def attempt():
            try:
                test(**arguments)
            except BaseException as error:
                raise AssertionError(traceback.format_exc()) from error

        outcome = in_child(attempt)
        assert outcome == "None", outcome

    return run
