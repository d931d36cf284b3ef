"""The crash tests pass the example plugins, and catch plugins that break the contract."""

from pathlib import Path

import pytest

from examples.connect.sqlite_plugins import RowSink, RowSource
from streambus_connect.testing import crash_test_sink, crash_test_source
from tests.connect.events import SINK, SOURCE, Events


class ForgetfulSource(RowSource):
    def open(self, position):
        super().open(None)


class UnfencedSink(RowSink):
    def write(self, batches, _, new):
        super().write(batches, self.positions(list(new)), new)


class TwoCommitSink(RowSink):
    def write(self, batches, old, new):
        if self.positions(list(new)) == old:
            super().write(batches, {}, {})
        super().write([], old, new)


@pytest.fixture(autouse=True)
def importable_plugins(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))


def crash_source(pipeline, plugin, kills):
    events = Events(pipeline.folder)
    crash_test_source(
        pipeline.source(type=plugin, path=events.path),
        pipeline.address,
        topic="events",
        write=lambda numbers: events.add(b"%d" % each for each in numbers),
        kills=kills,
    )
    return events


def crash_sink(pipeline, plugin, kills=2):
    events = Events(pipeline.folder)
    crash_test_sink(
        pipeline.sink(type=plugin, path=events.path, topics=["events"], tasks=2),
        pipeline.address,
        read=lambda: map(int, events.values()),
        value_of=lambda number: b"%d" % number,
        kills=kills,
    )
    return events


def test_example_source_survives_kills(pipeline):
    assert crash_source(pipeline, SOURCE, 2).values() == pipeline.values("events")


def test_example_sink_survives_kills(pipeline):
    assert sorted(crash_sink(pipeline, SINK).values()) == sorted(pipeline.values("events"))


def test_source_that_ignores_its_position_is_caught(pipeline):
    with pytest.raises(AssertionError, match="duplicated"):
        crash_source(pipeline, f"{__name__}:ForgetfulSource", 0)


def test_sink_that_commits_its_position_separately_is_caught(pipeline):
    with pytest.raises(AssertionError, match="duplicated"):
        crash_sink(pipeline, f"{__name__}:TwoCommitSink", kills=0)


def test_sink_without_compare_and_set_is_caught(pipeline):
    with pytest.raises(AssertionError, match="must raise ConflictError"):
        crash_sink(pipeline, f"{__name__}:UnfencedSink")
