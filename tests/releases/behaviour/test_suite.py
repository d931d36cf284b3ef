"""A release's public tests run, its internal ones do not, and only listed failures are accepted."""

import inspect
import runpy

import pytest

from streambus_client import Transaction
from tests.client.interrupting import _uninterruptible_lines
from tests.releases.behaviour import suite
from tests.releases.behaviour.selection import Module

RELEASED = """
import pytest
from streambus_client import TopicPartition
from streambus_client._removed import LIMIT

SIZES = [LIMIT]

@pytest.fixture
def limit():
    return LIMIT

def name():
    return str(TopicPartition("t", 0))

@pytest.mark.parametrize("size", SIZES)
def test_constant(size): assert size
def test_fixture(limit): assert False
def test_attribute(producer): assert producer._core
def test_component(broker): assert broker.node
def test_kept(): assert TopicPartition("t", 0).topic == "t"
def test_changed(): assert name() == "former"
"""
KEPT, CHANGED = "tests/test_a.py::test_kept", "tests/test_a.py::test_changed"


def tree(folder, source):
    (folder / "tests").mkdir(parents=True)
    (folder / "tests/test_a.py").write_text(source)
    (folder / "pytest.ini").touch()
    return folder


@pytest.mark.parametrize(("expected", "status"), [([], 1), ([CHANGED], 0), ([CHANGED, KEPT], 1)])
def test_exactly_the_listed_tests_may_fail(tmp_path, monkeypatch, expected, status):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    tests = suite.prepare(tree(tmp_path, RELEASED), suite.surface_of("0.9.0"))
    assert tests == [CHANGED, KEPT]
    assert suite.run(tmp_path, tests, dict.fromkeys(expected, "a wrong name"), []) == status


@pytest.mark.parametrize("edit", [("former", "later"), ("test_changed", "test_new")])
def test_slice_has_the_edited_and_the_removed_tests(tmp_path, edit):
    today = tree(tmp_path / "today", RELEASED.replace(*edit))
    release = tree(tmp_path / "release", RELEASED)
    assert suite.prepare(release, suite.surface_of("0.9.0"), True, today) == [CHANGED]


@pytest.mark.parametrize(
    ("released", "today", "is_edited"),
    [
        ("", "@full_only", False),
        ("@cases(range(4))", "@cases(range(sliced(ci=1, full=4)))", False),
        ("@cases(range(4))", "@cases(range(sliced(ci=1, full=3)))", True),
        ("@cases([1, 2])", "@cases([1, pytest.param(2, marks=full_only)])", False),
        ("@cases([(1, 2)])", "@cases([pytest.param(1, 2, marks=full_only)])", False),
        ("@cases([(1, 2)])", "@cases([pytest.param(1, 3, marks=full_only)])", True),
        ("@cases([1])", "@cases([pytest.param(1, marks=pytest.mark.skip)])", True),
    ],
)
def test_slicing_a_test_is_no_edit(released, today, is_edited):
    before, after = (Module(f"{each}\ndef test_it(): pass") for each in (released, today))
    assert before.tests_edited_in(after) == ({"test_it"} if is_edited else set())


def test_released_tests_interrupt_a_transaction_at_the_same_lines_as_todays(tmp_path):
    """They try a sample of the lines, so a line that no signal can reach fails them only rarely."""
    if not suite.unpack("53f7d7d3", tmp_path):
        pytest.skip("this clone lacks release 0.10.0")
    suite.correct(tmp_path, "0.10.0")
    released = runpy.run_path(tmp_path / "tests/client/interrupting.py")["_uninterruptible_lines"]
    path = inspect.getfile(Transaction.__exit__)
    assert released(path) == _uninterruptible_lines(path)
