"""A task behaves the same whether `notify_now` or the event loop resumes it."""

import asyncio
import sys
from contextvars import ContextVar

import pytest

from streambus_client._aio._eager_signal import EagerSignal

NAME = ContextVar("name", default="unset")


class OtherLoop(asyncio.SelectorEventLoop):
    def run_forever(self):
        super().run_forever()


def debugging_loop():
    loop = asyncio.SelectorEventLoop()
    loop.set_debug(True)
    return loop


def run(scenario, new_loop=asyncio.SelectorEventLoop):
    """Choose the loop, because the default one of Windows may not resume a task at once."""
    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(scenario)


async def waiting(signal, events, name="task"):
    async def wait():
        NAME.set(name)
        is_notified = await signal.wait(60)
        events.append((NAME.get(), asyncio.current_task() is task, is_notified))

    task = asyncio.create_task(wait())
    await asyncio.sleep(0)
    return task


def notify_in_callback(signal, events):
    def notify():
        signal.notify_now()
        events.append(NAME.get())

    asyncio.get_running_loop().call_soon(notify)


@pytest.mark.parametrize(
    ("new_loop", "names", "expected"),
    [
        (asyncio.SelectorEventLoop, "a", [("a", True, True), "unset"]),
        (asyncio.SelectorEventLoop, "ab", ["unset", ("a", True, True), ("b", True, True)]),
        (OtherLoop, "a", ["unset", ("a", True, True)]),
        (debugging_loop, "a", ["unset", ("a", True, True)]),
    ],
)
def test_only_a_sole_waiter_on_the_standard_loop_resumes_at_once(new_loop, names, expected):
    async def scenario():
        signal = EagerSignal()
        tasks = [await waiting(signal, events, name) for name in names]
        notify_in_callback(signal, events)
        timers = list(signal._waiters.values())
        await asyncio.gather(*tasks)
        assert all(timer.cancelled() for timer in timers)

    events = []
    run(scenario(), new_loop)
    assert events == expected


def test_no_task_resumes_inside_another():
    async def scenario():
        signal = EagerSignal()
        task = await waiting(signal, events)
        signal.notify_now()
        assert not events
        await task

    events = []
    run(scenario())
    assert events == [("task", True, True)]


def test_cancelled_waiter_stays_cancelled():
    async def scenario():
        signal = EagerSignal()
        task = await waiting(signal, [])
        notify_in_callback(signal, [])
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()

    run(scenario())


def test_exit_of_the_resumed_task_ends_the_program():
    async def scenario():
        signal = EagerSignal()
        notify_in_callback(signal, [])
        await signal.wait(60)
        sys.exit(3)

    with pytest.raises(SystemExit, match="3"):
        run(scenario())


@pytest.mark.parametrize("step", ["remove_done_callback", "set_result", "run"])
def test_interrupted_notification_still_resumes_the_task_once(step):
    def interrupt(frame, event, function):
        is_ours = frame.f_code is EagerSignal.notify_now.__code__
        if is_ours and event == "c_call" and function.__name__ == step:
            raise KeyboardInterrupt

    def notify(signal):
        sys.setprofile(interrupt)
        try:
            signal.notify_now()
        except KeyboardInterrupt:
            events.append("interrupted")
        finally:
            sys.setprofile(None)

    async def scenario():
        signal = EagerSignal()
        task = await waiting(signal, events)
        asyncio.get_running_loop().call_soon(notify, signal)
        await task

    events = []
    run(scenario())
    assert events == ["interrupted", ("task", True, True)]
