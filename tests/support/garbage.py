"""Keeps the finalizers of other tests' garbage out of traced code."""

import gc
from contextlib import contextmanager


@contextmanager
def collector_paused():
    """Prevent automatic collections, which run finalizers in whichever thread allocates.

    A tracer would count their lines, or raise an exception that a finalizer cannot propagate.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
