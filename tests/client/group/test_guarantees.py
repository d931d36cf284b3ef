"""What each program commits, raises and warns about.

Each program gets a member of a new group and six records in one batch.
"""

import asyncio
import inspect
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import partial
from itertools import cycle

import anyio
import pytest

from streambus_client import Consumer, Producer
from streambus_client._group.hazards import Hazard
from streambus_client.errors import (
    ClientClosedError,
    InvalidArgumentError,
    PartitionLostError,
    TransactionStateError,
)
from tests.client.both import maybe_await, run_on
from tests.client.group.test_groups import WAIT_S_MAX, group_name
from tests.client.interrupting import interrupted
from tests.client.producer.test_transaction_inputs import committed
from tests.client.producer.test_transactions import OurError, block, values
from tests.client.stage import until
from tests.support.slices import full_only
from tests.support.waiting import wait_until

ALL, ASYNC, BLOCKING = ("blocking", "asyncio"), ("asyncio", "trio"), ("blocking",)
EVERY = (*ALL, "trio")
MATRIX = []
_SKIPPED_IN_CI = cycle(ALL)


def case(offset, outcome=None, *, output="", commit="done", shells=ALL, **arguments):
    """Add a row: the committed offset, the warning or error, and the committed output.

    The blocking client is generated from the async one, so in CI the two take turns.
    """
    skipped = next(_SKIPPED_IN_CI) if shells == ALL else None

    def add(program):
        for shell in shells:
            name = "-".join([program.__name__, *map(str, arguments.values()), commit, shell])
            row = partial(program, **arguments), shell, commit, offset, outcome, output
            marks = full_only if shell == skipped else ()
            MATRIX.append(pytest.param(*row, id=name, marks=marks))
        return program

    return add


class App:
    """The clients of a program, blocking or async."""

    def __init__(self, consumer, producer, target):
        self.consumer, self.producer, self.target = consumer, producer, target
        self.blocking = isinstance(consumer, Consumer)

    async def poll(self, count=6, wait_s=WAIT_S_MAX):
        return await maybe_await(self.consumer.poll(count, wait_s))

    async def commit(self):
        await maybe_await(self.consumer.commit())

    async def loop(self, source, body):
        """Run a `for` loop, until the body returns true."""
        things = self.consumer
        if source != "iteration":
            things = await self.poll() if source == "poll" else self.consumer.batches()
        if hasattr(things, "__iter__"):
            for thing in things:
                if await maybe_await(body(thing)):
                    break
        else:
            async for thing in things:
                if await maybe_await(body(thing)):
                    break

    def transaction(self, records=None):
        return block(self.producer.transaction(self.consumer, records=records))

    async def send(self, tx, record):
        await maybe_await(tx.send(self.target, record.value))

    async def copy(self, records, *, named=False, fail=False):
        async with self.transaction(records if named else None) as tx:
            for record in records:
                await self.send(tx, record)
            if fail:
                raise OurError

    async def concurrently(self, function, things):
        """Call an async function with each thing, in threads or in tasks."""
        if self.blocking:
            with ThreadPoolExecutor(len(things)) as pool:
                list(pool.map(partial(anyio.run, function), things))
        else:
            async with anyio.create_task_group() as tasks:
                for thing in things:
                    tasks.start_soon(function, thing)

    async def leave_loop(self, source, how, at=2):
        """Leave a loop at an offset, or at its first batch."""

        async def body(thing):
            if getattr(thing, "offset", at) != at:
                return False
            if how == "raise":
                raise OurError
            if how == "cancel":
                scope.cancel()
                await anyio.sleep_forever()
            if how == "done":
                self.consumer.done(thing)
            if how == "stop":
                self.consumer.stop()
            return how != "stop"

        with suppress(OurError), anyio.CancelScope() as scope:
            await self.loop(source, body)


# --- Loops ----------------------------------------------------------------------------------------


@case(3, source="iteration", how="done")
@case(3, source="iteration", how="stop", shells=EVERY)
@case(0, source="iteration", how="stop", commit="manual")
@case(6, source="batches", how="stop")
async def leave_and_close(app, source, how):
    await app.leave_loop(source, how)


@case(3, source="iteration", how="done")
@case(0, source="poll", how="raise", commit="manual")
@case(0, source="iteration", how="raise", commit="manual")
@case(6, Hazard.LOOP_LEFT, source="poll", how="raise", at=5)
@case(6, source="poll", how="never", at=6)
async def leave_and_read_on(app, source, how, at=2):
    await app.leave_loop(source, how, at)
    if source == "poll":
        await app.poll(wait_s=0)
    else:
        await app.loop(source, lambda _: True)


for way, shells in (("break", ALL), ("raise", ALL), ("cancel", ASYNC)):
    for kind, finished in (("iteration", 2), ("poll", 0), ("batches", 0)):
        case(finished, source=kind, how=way, shells=shells)(leave_and_close)
    for kind, finished in (("iteration", 3), ("poll", 6)):
        case(finished, Hazard.LOOP_LEFT, source=kind, how=way, shells=shells)(leave_and_read_on)


@case(6, Hazard.LOOP_LEFT)
async def leave_batches_and_read_on(app):
    await app.leave_loop("batches", "raise")
    batches = app.consumer.batches(timeout=0.01)
    assert not (list(batches) if app.blocking else [each async for each in batches])


@case(6)
async def zip_results_with_records(app):
    records = await app.poll()
    assert len(list(zip([each.value for each in records], records, strict=False))) == 6
    await app.poll(wait_s=0)


# --- Commits --------------------------------------------------------------------------------------


@case(6, Hazard.COMMIT_IN_LOOP, commit="manual")
async def peek_then_commit_the_poll(app):
    records = await app.poll()
    cursor = iter(records)
    assert next(cursor) == min(records)
    await app.commit()


@case(6, commit="manual")
async def commit_at_the_last_record(app):
    await app.loop("poll", lambda record: record.offset == 5 and app.commit())


@case(6, Hazard.COMMIT_IN_LOOP, source="poll")
@case(6, Hazard.COMMIT_IN_LOOP, source="poll", commit="manual")
@case(2, source="iteration", commit="manual")
async def commit_each_then_fail(app, source):
    await app.loop(source, lambda record: record.offset == 2 or app.commit())


@case(6, Hazard.LOOP_LEFT, source="poll", commit="manual")
@case(3, source="iteration", commit="manual")
async def commit_after_break(app, source):
    await app.leave_loop(source, "break")
    await app.commit()


@case(6, Hazard.COMMIT_IN_ERROR, commit="manual", shells=EVERY)
async def commit_in_finally(app):
    with suppress(OurError):
        try:
            await app.poll()
            raise OurError
        finally:
            await app.commit()


@case(6, commit="manual", shells=["asyncio"])
async def calls_wrapped_in_tasks(app):
    for _ in range(3):
        await asyncio.wait_for(app.consumer.poll(1, WAIT_S_MAX), WAIT_S_MAX)
        await app.poll(1)
        await asyncio.shield(app.consumer.commit())


@case(6, Hazard.UNSENT_OUTPUT, output="0", flushes=False, then="poll")
@case(6, Hazard.UNSENT_OUTPUT, output="0", flushes=False, then="commit", commit="manual")
@case(0, output="0", flushes=False, then="poll", commit="manual")
@case(6, output="0", flushes=True, then="poll")
async def submit_output(app, flushes, then):
    records = await app.poll()
    await maybe_await(app.producer.submit(app.target, records[0].value))
    if flushes:
        await maybe_await(app.producer.flush())
    await (app.poll(wait_s=0) if then == "poll" else app.commit())


@case(1, Hazard.UNSENT_OUTPUT, output="0")
async def submit_in_handler(app):
    def handle(record):
        app.consumer.stop()
        app.producer.submit(app.target, record.value)

    async def handle_async(record):
        app.consumer.stop()
        await app.producer.submit(app.target, record.value)

    await maybe_await(app.consumer.run(handle if app.blocking else handle_async))


# --- Threads and tasks ----------------------------------------------------------------------------


@case(6, waits=True)
@case(6, Hazard.LATE_DONE, waits=False)
@case(6, waits=False, commit="manual")
async def hand_to_pool(app, waits):
    async def handle(record):
        app.consumer.done(record)

    records = await app.poll()
    if not waits:
        await app.poll(wait_s=0)
    await app.concurrently(handle, records)


@case(6, Hazard.FOREIGN_COMMIT, commit="manual", shells=EVERY)
async def commit_from_pool(app):
    await app.concurrently(lambda _: app.commit(), await app.poll())


@case(5, Hazard.SEVERAL_READERS, shells=EVERY)
@case(0, commit="manual", shells=EVERY)
async def share_a_consumer(app):
    seen = []

    async def read(number):
        for turn in range(number, 6, 2):
            await until(lambda turn=turn: len(seen) == turn)
            seen.extend(await app.poll(1))

    await app.concurrently(read, [0, 1])


# --- Handlers -------------------------------------------------------------------------------------


async def coroutine(_):
    pass


def generator(_):
    yield


async def async_generator(_):
    yield


async def returns_coroutine(record):
    return coroutine(record)


@case(0, InvalidArgumentError, kind="coroutine", wrapped=False, shells=BLOCKING)
@case(0, InvalidArgumentError, kind="coroutine", wrapped=True, shells=BLOCKING)
@case(0, InvalidArgumentError, kind="generator", wrapped=False)
@case(0, InvalidArgumentError, kind="generator", wrapped=True)
@case(0, InvalidArgumentError, kind="async_generator", wrapped=True)
@case(0, InvalidArgumentError, kind="returns_coroutine", wrapped=False, shells=ASYNC)
async def handler_that_never_runs(app, kind, wrapped):
    function = globals()[kind]

    def decorated(record):
        return function(record)

    await maybe_await(app.consumer.run(decorated if wrapped else function, dead_letters=app.target))


@case(6, Hazard.FUTURE_RETURNED)
@case(0, commit="manual")
async def handler_returns_future(app):
    def handle(record):
        if record.offset == 5:
            app.consumer.stop()
        return Future()

    await maybe_await(app.consumer.run(handle, order="partition"))


@case(2, shells=ASYNC)
async def cancel_run(app):
    async def handle(record):
        if record.offset == 2:
            scope.cancel()
            await anyio.sleep_forever()

    with anyio.CancelScope() as scope:
        await app.consumer.run(handle, order="partition")


@case(0, TransactionStateError)
async def transaction_in_run(app):
    async def handle(record):
        await app.copy([record])

    await maybe_await(app.consumer.run(partial(anyio.run, handle) if app.blocking else handle))


@case(0, TransactionStateError)
async def run_in_transaction(app):
    async with app.transaction():
        await maybe_await(app.consumer.run(lambda _: app.consumer.stop()))


# --- Transactions ---------------------------------------------------------------------------------


@case(2, OurError, output="01", source="poll")
@case(2, OurError, output="01", source="poll", commit="manual")
@case(2, OurError, output="01", source="iteration")
@case(2, OurError, output="01", source="iteration", commit="manual")
async def transaction_for_each(app, source):
    await app.loop(source, lambda record: app.copy([record], fail=record.offset == 2))


@case(6, output="012345", at=6)
@case(6, Hazard.LOOP_LEFT, output="01", at=2)
async def break_in_transaction(app, at):
    async with app.transaction() as tx:
        await app.loop("poll", lambda record: record.offset == at or app.send(tx, record))


@case(6, Hazard.SEVERAL_INPUTS, output="012345", named=False)
@case(6, output="012345", named=True)
async def transaction_after_poll(app, named):
    await app.copy(await app.poll(), named=named)


@case(1, Hazard.ABORTED_INPUT, output="0", source="iteration", named=False)
@case(1, output="0", source="iteration", named=True)
@case(1, Hazard.ABORTED_INPUT, output="0", source="poll", named=False)
@case(1, output="0", source="poll", named=True)
async def retry_transaction(app, source, named):
    async def body(record):
        with suppress(OurError):
            await app.copy([record], named=named, fail=True)
        await app.copy([record], named=named)
        return True

    await app.loop(source, body)


@case(1, Hazard.NO_INPUT, output="00", source="iteration", named=False)
@case(1, Hazard.NO_INPUT, output="00", source="poll", named=False)
@case(1, TransactionStateError, output="0", source="poll", named=True)
async def two_transactions_for_one_record(app, source, named):
    async def body(record):
        for _ in range(2):
            await app.copy([record], named=named)
        return True

    await app.loop(source, body)


@case(3, Hazard.EARLIER_INPUTS, output="012", named=False)
@case(0, Hazard.EARLIER_INPUTS, output="012", named=False, commit="manual")
@case(2, TransactionStateError, named=True)
@case(3, output="012", named=True, commit="manual")
async def collect_then_transaction(app, named):
    records = []
    await app.loop("iteration", lambda record: records.append(record) or len(records) == 3)
    await app.copy(records, named=named)


@case(6, output="012345", shells=EVERY)
async def concurrent_named_transactions(app):
    await app.concurrently(lambda record: app.copy([record], named=True), await app.poll())


@case(1, Hazard.FOREIGN_POLL, other="poll")
@case(0, other="transaction")
async def use_consumer_beside_its_transaction(app, other):
    steps = []

    async def act(opens):
        if opens:
            async with app.transaction():
                steps.append("opened")
                await until(lambda: "used" in steps)
            return
        await until(lambda: steps)
        try:
            if other == "poll":
                await app.poll(1)
            else:
                with pytest.raises(TransactionStateError, match="records="):
                    await app.copy([])
        finally:
            steps.append("used")

    await app.concurrently(act, [True, False])


@case(0, TransactionStateError, call="nest", shells=EVERY)
@case(0, TransactionStateError, call="commit")
@case(0, ClientClosedError, call="close", shells=ASYNC)
@case(0, "a transaction failed", call="close", shells=BLOCKING)
async def inside_transaction(app, call):
    async with app.transaction() as tx:
        await app.send(tx, (await app.poll())[0])
        if call == "nest":
            await block(app.producer.transaction()).__aenter__()
        else:
            await maybe_await(getattr(app.consumer, call)())


@case(0, TransactionStateError, shells=ASYNC)
async def send_without_await(app):
    async with app.transaction() as tx:
        assert inspect.iscoroutinefunction(tx.send)
        for record in await app.poll():
            tx.send(app.target, record.value).close()  # closed only to avoid Python's warning


@case(6, output="012345", shells=ASYNC)
async def gather_sends(app):
    async with app.transaction() as tx:
        await app.concurrently(partial(app.send, tx), await app.poll())


@case(0, shells=ASYNC)
async def cancel_transaction(app):
    with anyio.CancelScope() as scope:
        async with app.transaction() as tx:
            await app.loop("poll", partial(app.send, tx))
            scope.cancel()
            await anyio.sleep_forever()


# --- Rebalances -----------------------------------------------------------------------------------


@case(0, PartitionLostError, call="done", commit="manual")
@case(0, PartitionLostError, call="commit", commit="manual")
@case(0, PartitionLostError, call="transaction", commit="manual")
async def finish_after_revocation(app, call):
    records = await app.poll()
    app.consumer.subscribe(app.target)
    while any(where.topic != app.target for where in app.consumer.assignment()):
        await app.poll(wait_s=0.05)
    if call == "done":
        app.consumer.done(records[0])
    await (app.commit() if call == "commit" else app.copy(records, named=True))


@pytest.mark.parametrize(("program", "shell", "commit", "offset", "outcome", "output"), MATRIX)
def test_program(program, shell, commit, offset, outcome, output, address, new_topic, caplog):
    source, target, group = new_topic(), new_topic(), group_name()
    with Producer(address) as producer:
        producer.submit_many(source, [b"%d" % number for number in range(6)])

    async def scenario(clients):
        options = {"group": group, "start": "earliest", "commit": commit}
        async with (
            clients.producer(address, linger_ms=60_000) as producer,
            clients.consumer(address, source, **options) as consumer,
        ):
            raises = pytest.raises(outcome) if isinstance(outcome, type) else nullcontext()
            with anyio.fail_after(WAIT_S_MAX), raises:
                await program(App(consumer, producer, target))

    run_on(shell, scenario)
    warned = [hazard for hazard in Hazard for line in caplog.messages if line == hazard.value]
    assert warned == ([outcome] if isinstance(outcome, Hazard) else [])
    assert not isinstance(outcome, str) or outcome in caplog.text
    assert max(committed(address, source, group), 0) == offset
    wait_until(lambda: b"".join(sorted(values(address, target))) == output.encode())


def test_overlapping_calls_of_two_threads_warn(address, new_topic, caplog):
    with ThreadPoolExecutor(1) as pool, Consumer(address, new_topic()) as consumer:
        poll = partial(consumer.poll, timeout=0)
        assert interrupted(poll, 100, lambda: pool.submit(consumer.resume).result())
    assert "overlapping calls" in caplog.text
