"""Busy polling is bounded, continues while requests arrive, and backs off when idle."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.network.busy_poll import BACKOFF_REQUESTS, BusyPoll

if TYPE_CHECKING:
    from collections.abc import Callable


class Turns:
    """A manually stepped event loop whose clock advances by 10 per iteration."""

    def __init__(self) -> None:
        self.now_ns = 1000
        self.ready: list[Callable[[], object]] = []
        self.turns = 0

    def serve(self, busy_poll: BusyPoll) -> None:
        busy_poll.last_ns = self.now_ns
        if busy_poll.may_begin:
            busy_poll.begin()

    def turn(self) -> None:
        self.now_ns += 10
        self.turns += 1
        ready, self.ready = self.ready, []
        for call in ready:
            call()

    def until_asleep(self) -> int:
        before = self.turns
        while self.ready:
            self.turn()
        return self.turns - before

    def busy_poll(self, awake_ns: int = 50) -> BusyPoll:
        return BusyPoll(lambda call: self.ready.append(call), lambda: self.now_ns, awake_ns)


def test_busy_poll_ends_in_time() -> None:
    loop = Turns()
    loop.serve(loop.busy_poll())
    assert loop.until_asleep() == 5


def test_requests_extend_a_busy_poll_and_make_it_successful() -> None:
    loop = Turns()
    busy_poll = loop.busy_poll()
    loop.serve(busy_poll)
    for _ in range(10):
        loop.turn()
        loop.serve(busy_poll)
        assert len(loop.ready) == 1, "one look is under way, however many requests"
    assert loop.until_asleep() == 5
    loop.serve(busy_poll)
    assert loop.ready


def test_busy_poll_backs_off_after_an_idle_poll() -> None:
    loop = Turns()
    busy_poll = loop.busy_poll()
    loop.serve(busy_poll)
    loop.until_asleep()
    for _ in range(BACKOFF_REQUESTS):
        loop.serve(busy_poll)
        assert not loop.ready
    loop.serve(busy_poll)
    assert loop.ready


def test_busy_poll_can_be_disabled() -> None:
    loop = Turns()
    loop.serve(loop.busy_poll(0))
    assert not loop.ready
