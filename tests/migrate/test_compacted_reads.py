"""A key is found although it is replaced and compacted after the log's end was listed."""

import asyncio

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, AsyncImporter
from streambus_migrate import target as target_module
from streambus_migrate.copying import stranded
from streambus_migrate.errors import StoppedError
from streambus_migrate.switching.rollback import open_reverse_copies
from tests.broker.conftest import config_for
from tests.migrate.real.programs import producer_of
from tests.migrate.test_log_start import T, with_clusters
from tests.migrate.test_rollback import cut_over, records_of
from tests.migrate.test_whole_switch import write
from tests.support.waiting import wait_until

COMPACT_AT_ONCE = {"cleanup_policy": "compact", "max_compaction_lag_ms": 1}


@pytest.fixture
def target(tmp_path):
    config = config_for(tmp_path / "target", kafka_listen="127.0.0.1:0", retention_check_ms=50)
    with EmbeddedBroker(config) as broker:
        yield broker


def replace(broker, key, value):
    """Write a key, and wait until compaction has removed its earlier records."""
    write(broker, "t", value, key=key)
    wait_until(lambda: [each.key for each in broker.records("t")].count(key) == 1, "compaction")


@pytest.fixture
def compacted(source, target, move):
    """A topic that is cut over with the keys ``a`` and ``b``, and has a later value of ``a``."""
    cut_over(source, move, "t", cleanup_policy="compact")
    with Admin(target.address) as admin:
        admin.alter_topic("t", config=COMPACT_AT_ONCE)
    replace(target, b"a", b"first")


@pytest.mark.usefixtures("compacted")
@pytest.mark.parametrize("value", [b"second", None], ids=["replaced", "deleted"])
def test_stranded_record_does_not_follow_a_late_write(source, target, move, monkeypatch, value):
    position = AsyncImporter.position
    copy_stranded = stranded.copy_stranded

    async def copy_beside_a_writer(*arguments):
        monkeypatch.setattr(AsyncImporter, "position", list_then_replace)
        return await copy_stranded(*arguments)

    async def list_then_replace(self, tp):
        found = await position(self, tp)
        if tp == T:
            monkeypatch.setattr(AsyncImporter, "position", position)
            await asyncio.to_thread(replace, target, b"a", value)
        return found

    monkeypatch.setattr(stranded, "copy_stranded", copy_beside_a_writer)
    write(source, "t", b"stale", key=b"a", timestamp_ms=1)
    assert "1 left out" in move.run("copy", "--stranded")
    assert dict(records_of(target))[b"a"] == value


@pytest.mark.usefixtures("compacted")
@pytest.mark.parametrize("value", [b"second", None], ids=["replaced", "deleted"])
def test_late_write_is_no_lost_deletion(source, target, move, value):
    async def check(clusters, plan):
        (copy,) = await open_reverse_copies(clusters, plan.included_topics[0])
        await asyncio.to_thread(replace, target, b"a", value)
        await copy.check_deletions()
        await clusters.checkpoints.refresh()
        return copy.tombstones_needed_from

    assert with_clusters(move, check) == 3  # the listed end: Kafka needs a tombstone after it
    move.run("rollback")
    assert dict(records_of(source)) == {b"a": value, b"b": b"old"}


def read_keys(broker, stop, before_fetch=lambda: None):
    """Read with one batch per fetch, so that a writer can stay ahead."""

    class SlowImporter(AsyncImporter):
        async def read(self, partition, offset):
            await asyncio.to_thread(before_fetch)
            return await super().read(partition, offset, bytes_max=1)

    async def read():
        async with SlowImporter(broker.address) as importer:
            reading = target_module.read_compacted(importer, T, 0, stop)
            return [each.key async for records, _ in reading for each in records]

    return asyncio.run(read())


@pytest.fixture
def gapped(target):
    """A log that ends at offset 2, and whose first record was compacted."""
    with Admin(target.address) as admin:
        admin.create_topic("t", partitions=1, config=COMPACT_AT_ONCE)
    write(target, "t", b"first", key=b"a")
    replace(target, b"a", b"second")


@pytest.mark.usefixtures("gapped")
def test_read_ends_although_a_writer_stays_ahead(target):
    keys = (b"%d" % number for number in range(20))

    def write_two():
        for _ in range(2):
            write(target, "t", b"", key=next(keys))

    assert read_keys(target, 2, write_two) == [b"a", b"0", b"1"]


@pytest.mark.usefixtures("gapped")
def test_read_stops_if_compaction_stays_ahead(target, monkeypatch):
    keys = (b"%d" % number for number in range(20))

    def replace_two():
        for _ in range(2):
            key = next(keys)
            write(target, "t", b"first", key=key)
            replace(target, key, b"second")

    monkeypatch.setattr(target_module, "_EXTENSIONS_MAX", 2)
    with pytest.raises(StoppedError, match="compacted faster than it can be read"):
        read_keys(target, 2, replace_two)


@pytest.mark.usefixtures("gapped")
def test_read_does_not_wait_for_a_later_transaction(target):
    producer = producer_of(target.kafka_address, transactional_id="x")
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce("t", b"open", key=b"b")
    producer.flush()
    assert read_keys(target, 2) == [b"a"]
    producer.abort_transaction()
