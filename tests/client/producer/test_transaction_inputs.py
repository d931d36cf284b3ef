"""Which consumed records a transaction or ``run`` commits, and when the client warns."""

import pickle
import threading
from contextlib import suppress

import anyio
import pytest

from streambus_client import Consumer, Producer
from streambus_client.errors import InvalidArgumentError, TransactionStateError
from tests.client.both import SHELLS, maybe_await, run_on
from tests.client.group.test_groups import WAIT_S_MAX, fill, group_name
from tests.client.producer.test_transactions import OurError, block, values
from tests.support.slices import sliced
from tests.support.waiting import wait_until


def committed(address, topic, group):
    with Consumer(address, topic, group=group) as consumer:
        return sum(consumer.committed().values())


@pytest.mark.parametrize("shell", sliced(ci=SHELLS[:2], full=SHELLS))
@pytest.mark.parametrize("named", [False, True])
@pytest.mark.parametrize("after_error", ["continue", "poll", "restart", "retry"])
def test_a_transaction_per_record_counts_each_once(shell, named, after_error, address, new_topic):
    source, target, group = new_topic(partitions=2), new_topic(), group_name()
    fill(address, source, 12)
    failing, seen = {b"2", b"7"}, []

    async def copy(producer, consumer, record):
        transaction = producer.transaction(consumer, records=[record] if named else None)
        async with block(transaction) as tx:
            await maybe_await(tx.send(target, record.value))
            if record.value in failing:
                failing.remove(record.value)
                raise OurError
        seen.append(record.value)

    async def work(producer, consumer):
        for record in await maybe_await(consumer.poll(timeout=0.2)):
            try:
                await copy(producer, consumer, record)
            except OurError:
                if after_error == "retry":
                    await copy(producer, consumer, record)
                elif after_error == "poll":
                    return
                elif after_error == "restart":
                    raise

    async def scenario(clients):
        with anyio.fail_after(WAIT_S_MAX):
            while len(seen) < 12:
                with suppress(OurError):
                    async with (
                        clients.producer(address) as producer,
                        clients.consumer(address, source, group=group, start="earliest") as reader,
                    ):
                        while len(seen) < 12:
                            await work(producer, reader)
                        assert await maybe_await(reader.poll(timeout=0.05)) == []

    run_on(shell, scenario)
    wait_until(lambda: sorted(map(int, values(address, target))) == list(range(12)))
    assert committed(address, source, group) == 12


@pytest.mark.parametrize("named", [False, True])
def test_a_transaction_around_a_poll_commits_all_of_it(named, address, new_topic, caplog):
    source, group = new_topic(), group_name()
    fill(address, source, 6)
    with (
        Producer(address) as producer,
        Consumer(address, source, group=group, start="earliest") as consumer,
    ):
        records = consumer.poll(timeout=WAIT_S_MAX)
        assert next(iter(records)).offset == 0  # an abandoned loop narrows nothing
        assert pickle.loads(pickle.dumps(records)) == records
        with producer.transaction(consumer, records=records if named else None):
            pass
        assert sum(consumer.committed().values()) == len(records) > 1
    assert ("records=[...]" in caplog.text) is not named


def test_named_records_are_checked(address, new_topic):
    source = new_topic()
    fill(address, source, 3)
    with (
        Producer(address) as producer,
        Consumer(address, source, group=group_name(), start="earliest") as consumer,
    ):
        [first] = consumer.poll(1, timeout=WAIT_S_MAX)
        for owner, records in ((None, [first]), (consumer, first), (consumer, 3)):
            with pytest.raises(InvalidArgumentError, match="records"):
                producer.transaction(owner, records=records)
        with (
            producer.transaction(consumer, records=[first]),
            pytest.raises(TransactionStateError, match="explicit list of records"),
        ):
            consumer.poll()
        with pytest.raises(TransactionStateError, match="done already"):
            producer.transaction(consumer, records=[first]).__enter__()
        assert consumer.poll(1, timeout=WAIT_S_MAX)[0].offset == 1


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize("call", ["send", "submit", "submit_many"])
def test_a_plain_send_inside_the_block_warns(shell, call, address, new_topic, caplog):
    topic, value = new_topic(), [b"x"] if call == "submit_many" else b"x"

    async def scenario(clients):
        async with clients.producer(address) as producer:
            async with block(producer.transaction()) as tx:
                await maybe_await(tx.send(topic, b"inside"))
            await maybe_await(getattr(producer, call)(topic, value))
            assert "not part of the transaction" not in caplog.text
            async with block(producer.transaction()):
                await maybe_await(getattr(producer, call)(topic, value))

    run_on(shell, scenario)
    assert "not part of the transaction" in caplog.text


def test_a_plain_send_of_another_thread_does_not_warn(address, new_topic, caplog):
    topic = new_topic()
    with Producer(address) as producer, producer.transaction():
        thread = threading.Thread(target=producer.send, args=(topic, b"x"))
        thread.start()
        thread.join()
    assert values(address, topic) == [b"x"]
    assert "not part of the transaction" not in caplog.text


@pytest.mark.parametrize("shell", sliced(ci=SHELLS[:2], full=SHELLS))
@pytest.mark.parametrize(
    ("finish", "offset"), [("never", 0), ("done", 2), ("commit", 3), ("later", 5), ("each", 5)]
)
def test_run_honours_manual_commits(shell, finish, offset, address, new_topic, caplog):
    source, group, seen = new_topic(), group_name(), []
    fill(address, source, 5)

    async def scenario(clients):
        options = {"group": group, "start": "earliest", "commit": "manual"}
        async with clients.consumer(address, source, **options) as consumer:

            def handle(record):
                seen.append(record)
                if len(seen) == 5:
                    consumer.stop()
                if finish == "done" and record.offset < 2:
                    consumer.done(record)
                return consumer.commit() if finish == "commit" and record.offset == 2 else None

            await maybe_await(consumer.run(handle, order="partition"))
            if finish == "later":
                await maybe_await(consumer.commit())
            for record in seen if finish == "each" else ():
                consumer.done(record)

    run_on(shell, scenario)
    assert committed(address, source, group) == offset
    assert ("commits no record" in caplog.text) == (finish == "never")


@pytest.mark.parametrize("shell", ["blocking", "asyncio"])
@pytest.mark.parametrize("route", ["loop", "loop and commit", "named", "batch"])
def test_no_later_record_commits_before_an_aborted_one(shell, route, address, new_topic):
    source, target, copied = new_topic(), new_topic(), []
    fill(address, source, 5)
    failing = {0 if route == "batch" else 1}

    async def copy(producer, consumer, records):
        named = records if route == "named" else None
        with suppress(OurError, TransactionStateError):
            async with block(producer.transaction(consumer, records=named)) as tx:
                await maybe_await(tx.send_many(target, [each.value for each in records]))
                if records[0].offset in failing:
                    failing.clear()
                    raise OurError
        if tx.committed:
            copied.extend(each.offset for each in records)
        elif route == "loop and commit":
            await maybe_await(consumer.commit())

    async def scenario(clients):
        async with (
            clients.producer(address) as producer,
            clients.consumer(address, source, group=group_name(), start="earliest") as consumer,
        ):
            while len(copied) < 5:
                records = await maybe_await(consumer.poll(timeout=WAIT_S_MAX))
                assert records
                if route == "batch" and not failing:
                    await copy(producer, consumer, records)
                    continue
                for record in records if "loop" in route else records[:]:
                    await copy(producer, consumer, [record])

    run_on(shell, scenario)
    assert copied == list(range(5))


@pytest.mark.parametrize("shell", ["blocking", "asyncio"])
@pytest.mark.parametrize(
    ("after_abort", "route", "expected"),
    [
        ("continue", "loop", [0, 2, 1]),
        ("continue", "named", [0, 2, 1]),
        ("continue", "report", [0, 1, 2]),
        ("continue", "report in a loop", [0, 2]),
        ("hold", "loop", [0, 1, 2]),
        ("hold", "report", [0, 2]),
        ("hold", "report in a loop", [0, 2]),
        ("hold", "report in a loop without the consumer", [0, 1, 2]),
        ("hold", "report without the consumer", [0, 1, 2]),
    ],
)
def test_after_abort_decides_about_the_failed_record(
    shell, after_abort, route, expected, address, new_topic, caplog
):
    source, target, copied, failing = new_topic(), new_topic(), [], {1}
    with Producer(address) as producer:
        producer.submit_many(source, [b""] * 3)

    async def copy(producer, consumer, record):
        with suppress(OurError):
            named = [record] if route == "named" else None
            async with block(producer.transaction(consumer, records=named)) as tx:
                if record.offset in failing:
                    failing.clear()
                    raise OurError
        if tx.committed:
            copied.append(record.offset)
        elif "report" in route:
            async with block(producer.transaction(None if "without" in route else consumer)) as tx:
                await maybe_await(tx.send(target, b"failed"))

    async def scenario(clients):
        options = {"group": group_name(), "start": "earliest", "after_abort": after_abort}
        async with (
            clients.producer(address) as producer,
            clients.consumer(address, source, **options) as consumer,
        ):
            while len(copied) < len(expected):
                if "report" in route and "loop" not in route:
                    records = [
                        next(iter(consumer)) if shell == "blocking" else await anext(consumer)
                    ]
                else:
                    records = await maybe_await(consumer.poll(timeout=WAIT_S_MAX))
                for record in records:
                    await copy(producer, consumer, record)

    run_on(shell, scenario)
    assert copied == expected
    assert ("that record is lost" in caplog.text) is (1 not in expected)


@pytest.mark.parametrize(("group", "after_abort"), [("g", "skip"), (None, "continue")])
def test_after_abort_is_checked(group, after_abort, address):
    with pytest.raises(InvalidArgumentError, match="after_abort"):
        Consumer(address, "t", group=group, after_abort=after_abort)
