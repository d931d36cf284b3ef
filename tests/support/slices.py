"""CI runs a slice of the expensive tests, and the release gate runs all of them.

``STREAMBUS_TEST_FULL=1`` selects all. Mutation testing sets it too.
"""

import os

import pytest

VARIABLE = "STREAMBUS_TEST_FULL"
IS_FULL = bool(os.environ.get(VARIABLE))

full_only = pytest.mark.skipif(not IS_FULL, reason=f"needs {VARIABLE}=1")
"""Marks a test or a case that is outside the slice."""


def sliced(*, ci, full):
    """Choose a size or a list of cases."""
    return full if IS_FULL else ci
