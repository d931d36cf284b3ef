"""Every error can be sent between processes, as pools and task queues require."""

from __future__ import annotations

import pickle
from importlib import import_module

import pytest

from tests.repository.conftest import DISTRIBUTIONS


def error_types(package: str) -> list[type[Exception]]:
    """Every exception that a package's ``errors`` offers, the root included."""
    offered = vars(import_module(f"{package}.errors")).values()
    return [each for each in offered if isinstance(each, type) and issubclass(each, Exception)]


@pytest.mark.parametrize("distribution", DISTRIBUTIONS)
def test_errors_survive_pickling(distribution: str) -> None:
    """By default, pickle calls a constructor with only the message, whatever its signature."""
    kinds = error_types(distribution.replace("-", "_"))
    assert len(kinds) > 5
    for kind in kinds:
        error = kind.__new__(kind)
        error.args = ("what has happened",)
        error.__dict__["fact"] = 7
        again = pickle.loads(pickle.dumps(error))
        assert (type(again), again.args, vars(again)) == (kind, error.args, {"fact": 7})
