"""The fixtures, the embedded broker and the clients under freezegun and time-machine."""

import asyncio
import datetime as dt
import subprocess
import sys
from dataclasses import make_dataclass

import confluent_kafka
import freezegun
import pytest
import time_machine

from streambus_broker import EmbeddedBroker
from streambus_client import (
    Admin,
    AsyncConsumer,
    AsyncProducer,
    Avro,
    Json,
    Producer,
    QueueConsumer,
    Retry,
    Topic,
)
from tests.broker.matrices import diagonal

PAST, FUTURE = (dt.datetime(year, 1, 1, tzinfo=dt.UTC) for year in (2001, 2099))
libraries = pytest.mark.parametrize("mock", [freezegun.freeze_time, time_machine.travel])
moments = pytest.mark.parametrize("moment", [PAST, FUTURE], ids=["past", "future"])


async def send_and_poll(address):
    async with (
        AsyncProducer(address, linger_ms=5) as producer,
        AsyncConsumer(address, "async", group="g", start="earliest") as consumer,
    ):
        await producer.send("async", b"tea")
        assert len(await consumer.poll(timeout=30)) == 1
        assert await consumer.poll(timeout=0.01) == []


@diagonal
@libraries
@moments
@pytest.mark.parametrize("tick", [False, True])
@pytest.mark.streambus(kafka=True, retention_check_ms=10)
def test_clients_work_after_the_time_changes(streambus_broker, mock, moment, tick):
    broker = streambus_broker
    with mock(moment, tick=tick):
        with Producer(broker.address) as producer:
            producer.submit("orders", b"mocked time")
        kafka = confluent_kafka.Producer({"bootstrap.servers": broker.kafka_address})
        kafka.produce("orders", b"real time")
        kafka.flush(30)
        del kafka
        asyncio.run(send_and_poll(broker.address))
        with pytest.raises(TimeoutError):
            broker.records("orders", count=3, timeout=0.05)
        mocked, _ = broker.records("orders")
    assert 0 <= mocked.timestamp_ms - moment.timestamp() * 1000 <= tick * 60_000


@libraries
@moments
def test_delays_follow_the_time_in_a_broker_that_starts_frozen(mock, moment, request):
    broker = EmbeddedBroker()
    request.addfinalizer(broker.stop)
    with mock(moment, tick=False) as clock:
        broker.start()
        with Admin(broker.address) as admin, Producer(broker.address) as producer:
            admin.create_queue("mail", "jobs", retry=Retry(wait_ms=50))
            producer.send("jobs", b"in an hour", delay_ms=3_600_000)
        with QueueConsumer(broker.address, "jobs", group="mail") as queue:
            assert queue.poll(timeout=0.2) == []
            clock.move_to(moment + dt.timedelta(hours=1))
            queue.release(*queue.poll(timeout=30))
            queue.done(*queue.poll(timeout=30))
    with Producer(broker.address) as producer:
        producer.send("jobs", b"afterwards", delay_ms=10)
    with QueueConsumer(broker.address, "jobs", group="mail") as queue:
        assert [each.value for each in queue.poll(timeout=30)] == [b"afterwards"]


@libraries
@pytest.mark.streambus(auto_create_topics=True)
def test_a_transaction_outlasts_a_move_of_the_time(streambus_broker, mock):
    with (
        mock(PAST, tick=False) as clock,
        Producer(streambus_broker.address) as producer,
        producer.transaction() as tx,
    ):
        tx.send("orders", b"tea")
        clock.move_to(FUTURE)
    assert len(streambus_broker.records("orders", count=1)) == 1


@libraries
@pytest.mark.streambus(auto_create_topics=True)
def test_timestamps_follow_moves_in_quick_succession(streambus_broker, mock):
    hours = [PAST + dt.timedelta(hours=index // 50) for index in range(2000)]
    with mock(PAST, tick=False) as clock, Producer(streambus_broker.address) as producer:
        for hour in hours:
            clock.move_to(hour)
            producer.submit("orders", b"tea")
    stamps = sorted(each.timestamp_ms for each in streambus_broker.records("orders"))
    assert stamps == [hour.timestamp() * 1000 for hour in hours]


def test_the_packages_can_be_imported_in_frozen_time():
    program = """if True:
        import freezegun
        with freezegun.freeze_time("2001-01-01"):
            from streambus_broker import EmbeddedBroker
            from streambus_client import Producer
            with EmbeddedBroker(kafka=True, http="127.0.0.1:0") as broker:
                with Producer(broker.address) as producer:
                    producer.submit("orders", b"tea")
                print(broker.records("orders")[0].timestamp_ms)
    """
    assert int(subprocess.check_output([sys.executable, "-c", program], timeout=90)) == 978307200000


@pytest.mark.parametrize("codec", [Json, Avro])
def test_dataclasses_take_frozen_dates(streambus_broker, streambus_kafka, codec):
    def declare():
        cls = make_dataclass("Order", [("at", dt.datetime), ("due", dt.date | None)])
        return cls, Topic("orders", value=codec(cls))

    before = declare()
    with freezegun.freeze_time(PAST), Producer(streambus_broker.address) as producer:
        for cls, topic in (before, declare()):
            now = dt.datetime.now(dt.UTC)
            producer.send(topic, cls(now, now.date()))
            assert streambus_broker.records(topic)[-1].value == cls(PAST, PAST.date())
        first, second = streambus_broker.records("orders")
    assert first.value == second.value
