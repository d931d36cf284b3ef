"""The slice that CI runs of a test with several ``parametrize`` marks."""

import itertools

import pytest

from tests.support.slices import full_only

_PARAM = type(pytest.param())


def diagonal(test):
    """In CI, run just enough combinations to use each value once. Put it above the marks.

    The first values run together, then the second ones, and so on. A shorter list starts again.
    """
    axes = [_cases(*mark.args, **mark.kwargs) for mark in test.pytestmark if _is_axis(mark)]
    names = [name for mark in test.pytestmark if _is_axis(mark) for name in _names(mark.args[0])]
    assert len(axes) > 1, f"{test.__name__} has no matrix"
    sizes = [len(axis) for axis in axes]
    in_ci = {tuple(turn % size for size in sizes) for turn in range(max(sizes))}
    combinations = []
    for indices in itertools.product(*map(range, sizes)):
        parts = [axis[index] for axis, index in zip(axes, indices, strict=True)]
        values = [value for part in parts for value in part.values]
        marks = [mark for part in parts for mark in part.marks]
        if indices not in in_ci:
            marks.append(full_only)
        case_id = "-".join(part.id for part in parts)
        combinations.append(pytest.param(*values, marks=marks, id=case_id))
    test.pytestmark = [mark for mark in test.pytestmark if not _is_axis(mark)]
    return pytest.mark.parametrize(names, combinations)(test)


def _is_axis(mark):
    return mark.name == "parametrize"


def _names(names):
    return [names] if isinstance(names, str) else names


def _cases(names, values, ids=None):
    """One mark's cases, with the ids that pytest would give them."""
    cases = []
    for index, value in enumerate(values):
        case = value
        if not isinstance(case, _PARAM):
            case = pytest.param(value) if isinstance(names, str) else pytest.param(*value)
        if case.id is not None:
            case_id = case.id
        elif isinstance(ids, list):
            case_id = ids[index]
        else:
            named = zip(_names(names), case.values, strict=True)
            case_id = "-".join(_id_of(ids(x) if ids else x, f"{name}{index}") for name, x in named)
        cases.append(pytest.param(*case.values, marks=case.marks, id=case_id))
    return cases


def _id_of(value, default):
    if isinstance(value, bytes):
        return value.decode()
    if value is None or isinstance(value, str | int | float):
        return str(value)
    return getattr(value, "__name__", default)
