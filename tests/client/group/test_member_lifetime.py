"""Members of a group that are stopped, closed, forked or misused, or whose topics change."""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import anyio
import pytest

from streambus_client import Admin, AsyncConsumer, Consumer
from streambus_client.errors import ClientClosedError, InvalidArgumentError, TopicNotFoundError
from tests.client.both import ClientFactory, maybe_await, run_on
from tests.client.group.test_groups import WAIT_S_MAX, fill
from tests.client.test_lifetime import in_child
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from streambus_client import Record

both = pytest.mark.parametrize("shell", ["blocking", "asyncio"])


class Group:
    """A topic with ten records, and a group of the same name."""

    def __init__(self, address: str, topic: str) -> None:
        self.address, self.topic = address, topic
        fill(address, topic, 10)

    def member(self, kind: Callable[..., Any] = Consumer, **options: Any) -> Any:
        return kind(self.address, self.topic, group=self.topic, start="earliest", **options)

    def play(self, shell: str, scenario: Callable[[Any], Awaitable[None]]) -> None:
        """Run a scenario with one member."""

        async def with_member(clients: ClientFactory) -> None:
            with anyio.fail_after(WAIT_S_MAX):
                async with self.member(clients.consumer) as consumer:
                    await scenario(consumer)

        run_on(shell, with_member)

    def committed(self) -> int:
        with self.member() as consumer:
            return sum(max(offset, 0) for offset in consumer.committed().values())


@pytest.fixture
def group(address: str, new_topic: Callable[..., str]) -> Group:
    return Group(address, new_topic())


def test_a_handler_whose_body_would_never_run_commits_nothing(group: Group) -> None:
    async def awaited(_: object) -> None:
        pass

    def generator(_: object) -> Iterator[None]:
        yield

    with group.member() as consumer:
        for handler in (awaited, generator, lambda record: awaited(record.value)):
            with pytest.raises(InvalidArgumentError, match=r"^handler is"):
                consumer.run(handler)
    assert group.committed() == 0
    with pytest.raises(InvalidArgumentError, match="on_revoked is async"):
        group.member(on_revoked=awaited)


@both
def test_a_commit_during_or_after_a_run_leaves_out_unhandled_records(
    shell: str, group: Group
) -> None:
    async def scenario(consumer: Any) -> None:
        def handle(record: Record) -> object:
            if record.offset == 3:
                raise ValueError("three")
            return consumer.commit()

        with pytest.raises(ValueError, match="three"):
            await maybe_await(consumer.run(handle, order="partition"))
        await maybe_await(consumer.commit())

    group.play(shell, scenario)
    assert group.committed() == 3


@both
def test_zero_timeout_polls_return_records(shell: str, group: Group) -> None:
    async def scenario(consumer: Any) -> None:
        found: list[Record] = []
        while len(found) < 10:
            found += await maybe_await(consumer.poll(timeout=0))
            await anyio.sleep(0.01)

    group.play(shell, scenario)


@both
def test_early_stop_ends_only_next_run_and_runs_do_not_nest(shell: str, group: Group) -> None:
    async def scenario(consumer: Any) -> None:
        consumer.stop()
        await maybe_await(consumer.run(lambda _: 1 / 0))
        for nested in (lambda _: consumer.run(print), lambda _: consumer.poll()):
            with pytest.raises(InvalidArgumentError, match="already in progress"):
                await maybe_await(consumer.run(nested))

    group.play(shell, scenario)


@both
def test_run_raises_plain_errors_on_misuse(shell: str, group: Group) -> None:
    async def scenario(consumer: Any) -> None:
        consumer.subscribe("missing.*")
        with pytest.raises(InvalidArgumentError, match="loop forever"):
            await maybe_await(consumer.run(print, dead_letters="missing.dead"))
        with pytest.raises(TopicNotFoundError):
            await maybe_await(consumer.run(print))

    group.play(shell, scenario)


@pytest.mark.parametrize("shell", ["blocking", "asyncio", "trio"])
def test_close_in_a_handler_commits_every_handled_record(shell: str, group: Group) -> None:
    handled: list[Record] = []

    async def scenario(consumer: Any) -> None:
        def handle(record: Record) -> object:
            handled.append(record)
            return consumer.close()

        await maybe_await(consumer.run(handle, order="partition"))
        with pytest.raises(ClientClosedError):
            await maybe_await(consumer.poll())

    group.play(shell, scenario)
    assert group.committed() == len(handled)


def test_close_from_thread_waits_for_records_in_progress(group: Group) -> None:
    begun: list[Record] = []

    def handle(record: Record) -> None:
        begun.append(record)
        time.sleep(0.3)

    with ThreadPoolExecutor() as pool, group.member() as consumer:
        running = pool.submit(consumer.run, handle, order="partition")
        wait_until(lambda: begun)
    running.result()
    assert group.committed() == len(begun)


def test_close_from_task_waits_for_records_in_progress(group: Group) -> None:
    begun: list[Record] = []

    async def scenario(consumer: AsyncConsumer) -> None:
        working = asyncio.Event()

        async def handle(record: Record) -> None:
            begun.append(record)
            working.set()
            await asyncio.sleep(0.3)

        running = asyncio.create_task(consumer.run(handle, order="partition"))
        await working.wait()
        await consumer.close()
        await running

    group.play("asyncio", scenario)
    assert group.committed() == len(begun)


@both
def test_close_ends_the_wait_of_a_member_without_partitions(shell: str, group: Group) -> None:
    async def scenario(reserve: Any) -> None:
        async with anyio.create_task_group() as tasks:
            if shell == "blocking":
                threading.Timer(0.3, reserve.close).start()
            else:
                tasks.start_soon(reserve.close)
            with pytest.raises(ClientClosedError):
                await maybe_await(reserve.poll(timeout=WAIT_S_MAX / 2))

    with group.member() as owner:
        assert owner.poll(timeout=WAIT_S_MAX)
        group.play(shell, scenario)


def test_a_forked_child_does_not_iterate_over_its_parents_records(group: Group) -> None:
    with group.member() as consumer:
        records = iter(consumer)
        next(records)

        def go_on() -> object:
            threading.Timer(0.5, consumer.close).start()
            return next(records)

        assert in_child(go_on).startswith("ClientClosedError")
        assert next(records).offset == 1


def test_a_handler_that_awaits_a_cancelled_task_has_failed(group: Group) -> None:
    async def handle(_: Record) -> None:
        cancelled = asyncio.get_running_loop().create_future()
        cancelled.cancel()
        await cancelled

    async def scenario(consumer: AsyncConsumer) -> None:
        with pytest.raises(RuntimeError, match="cancelled"):
            await consumer.run(handle)

    group.play("asyncio", scenario)


def test_busy_consumer_loop_does_not_starve_heartbeats(group: Group) -> None:
    async def scenario(consumer: AsyncConsumer) -> None:
        await anext(consumer)
        others_ran = asyncio.Event()
        asyncio.get_running_loop().call_soon(others_ran.set)
        time.sleep(0.2)
        await anext(consumer)
        assert others_ran.is_set()

    group.play("asyncio", scenario)


def test_workers_read_recreated_topic_once(
    address: str, new_topic: Callable[..., str], caplog: pytest.LogCaptureFixture
) -> None:
    group = Group(address, new_topic(partitions=3))
    seen: list[int] = []
    with ThreadPoolExecutor() as pool, Admin(address) as admin, group.member() as consumer:
        running = pool.submit(consumer.run, lambda record: seen.append(int(record.value)))
        for partitions in (2, 1):
            wait_until(lambda: running.done() or group.committed() == 10)
            admin.delete_topic(group.topic)
            if partitions == 1:
                wait_until(lambda: running.done() or "no topic matches" in caplog.text)
            admin.create_topic(group.topic, partitions=partitions)
            count = len(seen)
            fill(address, group.topic, 10, first=count)
            wait_until(lambda: running.done() or len(seen) >= count + 10)  # noqa: B023 - called at once
    running.result()
    assert sorted(seen) == list(range(30))
