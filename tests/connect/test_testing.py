"""The crash tests pass the example plugins, and catch plugins that break the contract."""

import fcntl
import os
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import ClassVar

import pytest

from examples.connect.sqlite_plugins import RowSink, RowSource
from streambus_client import Producer
from streambus_connect import RecordSink, failure_points
from streambus_connect.errors import FatalError, GapError
from streambus_connect.testing import crash_test_sink, crash_test_source
from tests.connect.events import SINK, SOURCE, Events
from tests.support.waiting import wait_until


class QueueSource(RowSource):
    """Deletes the acknowledged rows, as a queue or a replication slot does."""

    def committed(self, position):
        with closing(sqlite3.connect(self.settings.path, timeout=60)) as database, database:
            database.execute("delete from events where id <= ?", [position])

    def read(self, limits):
        first = self.last
        records, position = super().read(limits)
        with closing(sqlite3.connect(self.settings.path, timeout=60)) as database:
            [[kept, last]] = database.execute(
                "select (select count(*) from events where id > ?), seq from sqlite_sequence",
                [first],
            )
        if kept < last - first:
            raise GapError("unread rows are gone")
        return records, position


class EagerSource(QueueSource):
    def read(self, limits):
        records, position = super().read(limits)
        self.committed(position)
        return records, position


class RepeatingSource(RowSource):
    def open(self, position):
        super().open(None)


class UnfencedSink(RowSink):
    def write(self, batches, _, new):
        super().write(batches, self.positions(list(new)), new)


class PartlyFencedSink(RowSink):
    def write(self, batches, old, new):
        stored = self.positions(list(new))
        is_current = any(stored.get(each) == old.get(each) for each in new)
        super().write(batches, stored if is_current else old, new)


class AppendingSink(RecordSink):
    synced = ("out/lines", "out")

    def handle(self, record):
        with failure_points("append"), (self.context.folder / "out/lines").open("ab") as file:
            file.write(record.value + b"\n")
        for name in self.synced:
            os.fsync(descriptor := os.open(self.context.folder / name, os.O_RDONLY))
            os.close(descriptor)


class UnsyncedFileSink(AppendingSink):
    synced = ("out",)


class UnsyncedFolderSink(AppendingSink):
    synced = ("out/lines",)


class TwoCommitSink(RowSink):
    def write(self, batches, old, new):
        if self.positions(list(new)) == old:
            super().write(batches, {}, {})
        super().write([], old, new)


class LockingSink(RowSink):
    def write(self, batches, old, new):
        descriptor = os.open(self.context.folder, os.O_RDONLY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            super().write(batches, old, new)
        finally:
            os.close(descriptor)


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


def test_a_crash_test_aborts_no_transaction_of_another_producer(pipeline):
    pipeline.admin.create_topic("other")
    with Producer(pipeline.address, batch_bytes_max=1) as producer, producer.transaction() as other:
        other.send("other", b"kept")
        wait_until(pipeline.admin.list_transactions)
        crash_source(pipeline, SOURCE, 0)
    assert pipeline.values("other", 1) == [b"kept"]


def test_example_sink_survives_kills(pipeline):
    assert sorted(crash_sink(pipeline, SINK).values()) == sorted(pipeline.values("events"))


def test_sink_that_unlocks_in_finally_passes(pipeline):
    events = crash_sink(pipeline, f"{__name__}:LockingSink", kills=0)
    assert sorted(events.values()) == sorted(pipeline.values("events"))


def test_source_that_forgets_acknowledged_items_loses_none(pipeline):
    assert crash_source(pipeline, f"{__name__}:QueueSource", 0).values() == []


def test_source_that_acknowledges_in_read_is_caught(pipeline):
    with pytest.raises(AssertionError, match="rows are gone; crash before commit records"):
        crash_source(pipeline, f"{__name__}:EagerSource", 0)


def test_source_that_ignores_its_position_is_caught(pipeline):
    with pytest.raises(AssertionError, match="duplicated"):
        crash_source(pipeline, f"{__name__}:RepeatingSource", 0)


def test_sink_that_commits_its_position_separately_is_caught(pipeline):
    with pytest.raises(AssertionError, match="duplicated"):
        crash_sink(pipeline, f"{__name__}:TwoCommitSink", kills=0)


@pytest.mark.parametrize("plugin", ["UnfencedSink", "PartlyFencedSink"])
def test_sink_without_compare_and_set_is_caught(pipeline, plugin):
    with pytest.raises(AssertionError, match="must raise ConflictError"):
        crash_sink(pipeline, f"{__name__}:{plugin}")


def lose_power(pipeline, plugin):
    folder = pipeline.folder / "out"
    return crash_test_sink(
        pipeline.sink(type=f"{__name__}:{plugin}", topics=["t"]),
        pipeline.address,
        read=lambda: [int(line) for each in folder.glob("*") for line in each.read_text().split()],
        value_of=lambda number: b"%d" % number,
        folder=folder,
        kills=0,
    )


def test_plugin_loses_power_at_its_own_points(pipeline):
    assert {"before append", "after append"} <= lose_power(pipeline, "AppendingSink")


@pytest.mark.parametrize("plugin", ["UnsyncedFileSink", "UnsyncedFolderSink"])
def test_sink_that_omits_a_sync_is_caught(pipeline, plugin):
    with pytest.raises(AssertionError, match=r"missing: .*power loss"):
        lose_power(pipeline, plugin)


class CommitTrustingSink(AppendingSink):
    """Expects that no record is repeated once its offset is committed."""

    committed: ClassVar = {}

    def handle(self, record):
        if record.offset < self.committed.get((self.context.folder, record.partition), 0):
            raise FatalError("an old record")
        super().handle(record)

    def close(self):
        for each in self.context.admin.describe_group(f"connect-{self.context.name}").partitions:
            self.committed[self.context.folder, each.partition] = each.offset or 0


def test_sink_that_fails_after_a_lost_offset_commit_is_caught(pipeline):
    with pytest.raises(AssertionError, match="an old record"):
        lose_power(pipeline, "CommitTrustingSink")
