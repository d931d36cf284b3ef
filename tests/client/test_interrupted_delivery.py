"""Ctrl-C or a cancellation at any point of a read neither skips nor repeats a record."""

import asyncio
from contextlib import suppress
from itertools import count, product

import pytest

from streambus_client import AsyncConsumer, Consumer, Producer, Topic
from streambus_client.errors import DecodeError
from tests.client.both import maybe_await
from tests.client.interrupting import signalled
from tests.support.slices import full_only

BATCHES = [[b"0", b"1", b"\xff", b"3"], [b"4"]]  # one value is not text
COUNT = 5


class CtrlC(BaseException):
    """A `KeyboardInterrupt` that does not end pytest."""


class Reader:
    """A program that reads the topic in one way, and notes the offsets that it receives."""

    def __init__(self, consumer, topic, way):
        self.consumer, self.topic, self.way = consumer, topic, way

    async def restart(self):
        """Receive the first record, so that the others are buffered."""
        await maybe_await(self.consumer.seek(self.topic, 0, 0))
        until = {(self.topic, 0): COUNT} if self.way == "until" else None
        self.batches = self.consumer.batches(30, until=until)
        self.seen = [each.offset for each in await maybe_await(self.consumer.poll(1, timeout=30))]

    def runs(self, frame):
        """Whether a frame is part of `read`, other than a finalizer or a lookup request."""
        while frame is not None:
            if frame.f_globals.get("__name__") == "weakref":
                return False
            if frame.f_code.co_name in ("_read_until_error", "_run", "__del__"):
                return frame.f_code.co_name == "_read_until_error"
            frame = frame.f_back
        return False

    def receive(self, item):
        self.seen += item.offsets if hasattr(item, "offsets") else [item.offset]
        return self.seen[-1] == COUNT - 1

    async def read(self):
        self.task = asyncio.current_task()
        with suppress(CtrlC, asyncio.CancelledError):
            while self.seen[-1] < COUNT - 1:
                try:
                    await self._read_until_error()
                except DecodeError as error:
                    self.receive(error.record)
            await asyncio.sleep(0)  # receives a pending cancellation

    async def _read_until_error(self):
        source = self.consumer if self.way == "iterate" else self.batches
        if self.way == "poll":
            records = await maybe_await(self.consumer.poll(timeout=30))
            assert records, "the last record was lost"
            self.seen += [each.offset for each in records[:]]
        elif isinstance(self.consumer, Consumer):
            assert any(map(self.receive, source)), "the iteration ended early"
        else:
            async for item in source:
                if self.receive(item):
                    return
            pytest.fail("the iteration ended early")


IN_CI = (
    "blocking-alone-bytes-iterate",
    "blocking-alone-bytes-until",
    "blocking-alone-typed-batches",
    "blocking-member-bytes-poll",
    "async-alone-bytes-batches",
    "async-alone-typed-iterate",
    "async-member-bytes-until",
    "cancelled-alone-typed-poll",
    "cancelled-member-bytes-batches",
)


def cases():
    kinds, ways = ("blocking", "async", "cancelled"), ("poll", "iterate", "batches", "until")
    for kind, in_group, typed, way in product(kinds, (False, True), (False, True), ways):
        parts = kind, "member" if in_group else "alone", "typed" if typed else "bytes", way
        name = "-".join(parts)
        marks = () if name in IN_CI else full_only
        yield pytest.param(kind, in_group, typed, way, id=name, marks=marks)


@pytest.mark.parametrize(("kind", "in_group", "typed", "way"), list(cases()))
def test_each_record_is_delivered_once(kind, in_group, typed, way, address, new_topic):
    topic = new_topic()
    with Producer(address) as producer:
        for values in BATCHES:
            producer.submit_many(topic, values).result()
    consumer = (Consumer if kind == "blocking" else AsyncConsumer)(
        address,
        Topic(topic, value=str) if typed else topic,
        group=topic if in_group else None,
        start="earliest",
        prefetch_bytes_max=0,
        fetch_wait_ms=1,
    )
    reader = Reader(consumer, topic, way)

    def interrupt():
        if kind == "cancelled":
            reader.task.cancel()
        else:
            raise CtrlC

    async def verify(place):
        if in_group:
            await maybe_await(consumer.commit())
            assert await maybe_await(consumer.committed()) == {(topic, 0): len(reader.seen)}, place
        assert await maybe_await(consumer.positions()) == {(topic, 0): len(reader.seen)}, place
        await reader.read()
        assert reader.seen == list(range(COUNT)), place
        assert await maybe_await(consumer.poll(timeout=0)) == []
        if in_group:  # otherwise the member would never release the partition
            assert consumer._member.group.membership.claims[topic, 0].is_idle(), place

    with asyncio.Runner() as runner:
        try:
            assert runner.run(maybe_await(consumer.poll(1, timeout=30)))
            # A cancellation takes effect only at the next suspension, so fewer steps suffice.
            for step in count(1, 10 if kind == "cancelled" else 1):
                runner.run(reader.restart())
                place = signalled(lambda: runner.run(reader.read()), step, interrupt, reader.runs)
                runner.run(verify(place))
                if place is None:
                    break
        finally:
            runner.run(maybe_await(consumer.close()))
    assert step > 20
