"""Shares the event loop between clients: deficit round robin, with light flows first.

This is the scheduler of fq_codel (RFC 8290), with the event loop's time in place of bytes. A *flow*
is one connection's work. It runs in *turns*: for `TURN_S`, or for one step that takes longer.

Rules:

- A flow is *short* while its turns are so short that queueing would cost about as much. It passes
  all other flows.
- A flow pays for its turns from its credit. Unless it is short, it is *light* while it has credit,
  and else *heavy*.
- A flow earns credit slowly while it is idle, and `TURN_S` for each pass through the heavy queue.
- Each class has its own time in a loop iteration, so none starves another. They are served in
  that order. Timers, tasks and socket reads run between two such rounds.
- Among short flows, and among light ones, those with shorter turns go first. This covers the start
  of a burst, and a crowd of connections that each use little time.
- Either kind joins the heavy queue if it would wait less there, as the consumer of a crowd would.
- A flow runs at once if its class has time left and no queue. So nothing waits below saturation.
- Credit only orders the queues. So while no flow waits, a short flow's turns are *free*.
- Exempt flows, which belong to other brokers, never queue.

Time comes from an injected clock. Work takes no virtual time, so a simulation stays deterministic.
"""

from __future__ import annotations

import types
from functools import partial
from heapq import heappop, heappush
from itertools import count
from time import thread_time
from typing import TYPE_CHECKING, Any, TypeVar

from streambus_broker.network.load import WaitClock

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Awaitable, Callable, Generator

_ResultT = TypeVar("_ResultT")

TURN_S = 0.002
SHORT_STEP_S = TURN_S / 4
_UNCONTENDED_S = TURN_S / 2
SHORT_ROUND_S = 0.020
"""The time of all short flows in a loop iteration. A crowd that queues needs more of the CPU."""
LIGHT_ROUND_S = 0.005
"""The time of all light flows in a loop iteration; more after a long step of a heavy flow."""
HEAVY_ROUND_S = 0.008
"""The time of all heavy flows in a loop iteration. Less would cost throughput, by more syncs."""
_CROWD_FLOWS = 32
"""With this many waiting flows, the heavy round doubles, so that more requests share a sync.

Light flows share that sync too, so their time is deducted from the added half.
"""
_EXEMPT_TURN_S = 0.010
_CREDIT_S_MAX = 4 * TURN_S
_DEBT_S_MAX = 0.020
_IDLE_SHARE = 0.08
"""The credit for a second of idleness. A flow that uses a smaller share of the time stays light."""
_OVERTAKING_ROUNDS = 6
_HEAVY_WAIT_S = 0.020
"""A high estimate of the wait for each flow in the heavy queue."""
_TASK_S_MIN = 0.0005
"""The least time that a round reserves for a task that it wakes."""


class Flow:
    """One connection's account with the scheduler.

    Attributes:
        credit_s: The time that it may still use as a light flow; negative for a debt.
        used_s: The time that it has used since the last `take_used_s`.
        task_s: The time that its tasks have used since its last turn. The next turn probably starts
            similar tasks, so that turn's round reserves this time.
        turn_s: The moving average of the cost of its turns, with their tasks.
        idle_since_s: When it last ran.
        is_exempt: Whether it runs without queueing.
        is_short: Whether its recent turns were short, and the last one started no task.
        waiting: The callbacks that wait for a turn, oldest first.
        credit_bytes: The progress that its expired requests made in the queue of `Backpressure`.
    """

    __slots__ = (
        "credit_bytes",
        "credit_s",
        "idle_since_s",
        "is_exempt",
        "is_short",
        "task_s",
        "turn_s",
        "used_s",
        "waiting",
    )

    def __init__(self, credit_s: float = _CREDIT_S_MAX) -> None:
        self.credit_s = credit_s
        self.used_s = self.task_s = self.idle_since_s = 0.0
        self.turn_s = self.credit_bytes = 0.0
        self.is_exempt = self.is_short = False
        self.waiting: list[Callable[[], None]] = []

    @property
    def is_light(self) -> bool:
        """Whether it is served before the flows that have used up their credit."""
        return self.credit_s > 0 or self.is_short  # free turns do not repay a debt

    def take_used_s(self) -> float:
        """Return the time that it has used, and count from zero again."""
        used_s, self.used_s = self.used_s, 0.0
        return used_s

    def earn(self, earned_s: float) -> None:
        """Add credit. A debt beyond the limit is cancelled first."""
        credit_s = earned_s + (self.credit_s if self.credit_s > -_DEBT_S_MAX else -_DEBT_S_MAX)
        self.credit_s = credit_s if credit_s < _CREDIT_S_MAX else _CREDIT_S_MAX


class _Class:
    """The queue of the short, light or heavy flows, and their time in this loop iteration."""

    __slots__ = ("limit_s", "queue", "spent_s")

    def __init__(self, limit_s: float) -> None:
        self.limit_s = limit_s
        self.spent_s = 0.0
        self.queue: list[tuple[float, int, Flow]] = []  # a heap, by due time and arrival


_Turn = tuple[Flow, _Class | None, float, Any]
"""A running turn's flow, class (None if it is free), start, and any turn that it interrupts."""


class FairScheduler:
    """Decides when each client's work runs.

    Args:
        loop: The event loop.
        steady_s: A clock that advances even while the event loop is blocked.
        cpu_s: The CPU time of the loop's thread; it affects only steps longer than a turn.

    Attributes:
        after_turn: Called after each turn that had to wait.
        is_contended: Whether a round is scheduled, because flows wait or have used half a turn.
        waiting_count: The number of flows that wait for a turn.
        saturation: Runs while requests wait, on the clock of ``steady_s``. They wait for a turn, or
            in their sockets once short flows have used `LIGHT_ROUND_S` of a loop iteration.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        steady_s: Callable[[], float],
        cpu_s: Callable[[], float] = thread_time,
    ) -> None:
        self.steady_s = steady_s
        self.after_turn: Callable[[], None] = lambda: None
        self._loop = loop
        self._cpu_s = cpu_s
        self._cpu_mark_s = self._next_mark_s = 0.0
        self._light, self._heavy = _Class(LIGHT_ROUND_S), _Class(HEAVY_ROUND_S)
        self._short, self._exempt = _Class(SHORT_ROUND_S), _Class(0.0)
        self._turn: _Turn | None = None
        self._paid_until_s = 0.0
        self._arrivals = count()
        self._has_room = True  # no flow waits, and the short flows have time left
        self._free_s_max = _UNCONTENDED_S  # beyond this time, a short turn calls `_schedule`
        self.is_contended = False
        self.saturation = WaitClock()
        self.waiting_count = 0

    def begin(self, flow: Flow) -> bool:
        """Begin a turn; `end` has to follow. False means: use `defer`.

        The caller does at least one step, even after the deadline. Turns may nest, as when an
        append wakes a fetch; each flow then pays for its own part.
        """
        outer = self._turn
        if outer is not None:
            if outer[0] is flow:
                self._turn = flow, outer[1], outer[2], outer
                return True
            self._pay_so_far(outer)
        now_s = self._paid_until_s = self.steady_s()
        if flow.is_exempt:
            self._turn = flow, self._exempt, now_s, outer
        elif flow.waiting:
            return False
        elif self._has_room and flow.is_short:
            self._turn = flow, None, now_s, outer
        else:
            flow.earn((now_s - flow.idle_since_s) * _IDLE_SHARE)
            flow.idle_since_s = now_s
            chosen = self._light if flow.credit_s > 0 else self._heavy
            chosen = self._short if flow.is_short else chosen
            if chosen.queue or chosen.spent_s >= chosen.limit_s:
                return False
            self._begin_measuring(flow, now_s)
            self._turn = flow, chosen, now_s, outer
        return True

    def end(self) -> None:
        """End the innermost turn."""
        flow, chosen, _, outer = self._turn  # type: ignore[misc]  # a turn has begun
        self._turn = outer
        took_s = self.steady_s() - self._paid_until_s
        if outer is not None:
            if outer[0] is flow:
                return
            self._paid_until_s += took_s
        if chosen is None:
            flow.used_s += took_s
            if took_s > flow.turn_s:
                flow.turn_s = min(took_s, TURN_S)  # the rest may be a pause of the process
                flow.is_short, took_s = took_s < SHORT_STEP_S, min(took_s, LIGHT_ROUND_S)
            self._short.spent_s += took_s
            if self._short.spent_s > self._free_s_max:
                self._schedule()
        elif chosen is not self._exempt:
            if flow.task_s:
                chosen.spent_s += min(flow.task_s, HEAVY_ROUND_S)
                flow.task_s = 0.0
            self._pay(flow, chosen, took_s)

    def defer(self, flow: Flow, work: Callable[[], None]) -> None:
        """Call ``work`` in a later turn of a flow, after the flow's earlier callbacks."""
        if flow.is_exempt:
            self._loop.call_soon(work)
            return
        flow.waiting.append(work)
        if len(flow.waiting) == 1:
            if self._turn is not None:
                self._pay_so_far(self._turn)
            self._enqueue(flow)

    def run(self, flow: Flow, work: Callable[[], None]) -> None:
        """Call ``work`` in a turn of a flow: now if possible, and else later."""
        if not self.begin(flow):
            self.defer(flow, work)
            return
        try:
            work()
        finally:
            self.end()

    async def wait_for_turn(self, flow: Flow) -> None:
        """Wait until a task may work for a flow; `charge` has to report its time."""
        flow.is_short = False  # the task's cost is not known yet
        if self.begin(flow):
            self.end()
            return
        turn: asyncio.Future[None] = self._loop.create_future()

        def wake() -> None:
            if not turn.cancelled():
                flow.task_s = max(flow.task_s, _TASK_S_MIN)
                turn.set_result(None)

        self.defer(flow, wake)
        await turn

    def charge(self, flow: Flow, took_s: float) -> None:
        """Charge a flow for the work of a task, which runs outside its turns."""
        if not flow.is_exempt:
            flow.task_s += took_s
            self._pay(flow, self._light if flow.is_light else self._heavy, took_s)

    def adjust_turn(self, cost_s: float) -> None:
        """Charge the current turn for work that it leaves for later, or refund work for others."""
        self._paid_until_s -= cost_s
        self._cpu_mark_s -= cost_s
        if (turn := self._turn) is not None:
            self._turn = turn[0], turn[1], turn[2] - cost_s, turn[3]

    def is_turn_over(self) -> bool:
        """Whether the current turn has reached its deadline, after any `adjust_turn`."""
        if (turn := self._turn) is None:
            return True
        return self.steady_s() >= turn[2] + (_EXEMPT_TURN_S if turn[0].is_exempt else TURN_S)

    def charged(self, flow: Flow, work: Awaitable[_ResultT]) -> Awaitable[_ResultT]:
        """Wrap a task's work, so that a flow pays for the time that it runs."""
        return time_steps(work, self.steady_s, partial(self.charge, flow))

    def _begin_measuring(self, flow: Flow, now_s: float) -> None:
        flow.turn_s /= 2
        if now_s > self._next_mark_s:  # the CPU clock needs a system call
            self._cpu_mark_s, self._next_mark_s = self._cpu_s(), now_s + TURN_S / 2

    def _pay_so_far(self, turn: _Turn) -> None:
        """Charge the innermost turn as if it ended now, and continue it."""
        self._turn = turn[0], turn[1], turn[2], None
        self.end()
        self._turn, self._paid_until_s = turn, self.steady_s()

    def _pay(self, flow: Flow, chosen: _Class, took_s: float) -> None:
        chosen.spent_s += took_s
        if took_s > TURN_S and chosen is not self._heavy:
            # A wait for the CPU or the interpreter lock must not make a flow heavy.
            took_s = min(took_s, max(self._cpu_s() - self._cpu_mark_s, TURN_S / 2))
        flow.used_s += took_s
        flow.turn_s += took_s / 2  # each new turn halves the average
        flow.is_short = flow.turn_s < SHORT_STEP_S and not flow.task_s
        flow.credit_s -= took_s
        flow.idle_since_s = self.steady_s()
        # Only `_run_round` marks a new iteration, and it is too costly to follow every request.
        if chosen.spent_s > (chosen.limit_s if self.is_contended else _UNCONTENDED_S):
            self._schedule()

    def _enqueue(self, flow: Flow) -> None:
        now_s, heavy = self.steady_s(), self._heavy.queue
        if flow.is_short:
            flow.earn((now_s - flow.idle_since_s) * _IDLE_SHARE)
            flow.idle_since_s = now_s
        queue = self._short.queue if flow.is_short else self._light.queue
        length = _OVERTAKING_ROUNDS * len(queue)
        # The end of the heap is a sample of the ordinary flows; a new flow has no cost yet.
        usual_s = queue[-1][2].turn_s if queue else 0.0
        overtaken_s = length * (flow.turn_s - usual_s) if usual_s else 0.0
        if flow.is_light and overtaken_s <= (len(heavy) + 1) * _HEAVY_WAIT_S:
            # It is due after a few rounds of its equals, so cheaper flows cannot starve it.
            due_s = now_s + length * min(flow.turn_s, _DEBT_S_MAX)
            heappush(queue, (due_s, next(self._arrivals), flow))
        else:
            heappush(heavy, (0.0, next(self._arrivals), flow))
        self.waiting_count += 1
        if self.waiting_count == 1:
            self.saturation.update(now_s, is_waiting=True)
            self._schedule()

    def _schedule(self) -> None:
        self._has_room = not self.waiting_count and self._short.spent_s < SHORT_ROUND_S
        if not self.is_contended:
            self.is_contended, self._free_s_max = True, LIGHT_ROUND_S
            self._loop.call_soon(self._run_round)
        if self._short.spent_s > LIGHT_ROUND_S:
            self._free_s_max = SHORT_ROUND_S
            self.saturation.update(self.steady_s(), is_waiting=True)

    def _run_round(self) -> None:
        """Renew the time of each class, and give turns to the flows that wait."""
        short, light, heavy = self._short, self._light, self._heavy
        light.limit_s = min(max(LIGHT_ROUND_S, 2 * heavy.spent_s), _DEBT_S_MAX)
        heavy.limit_s = HEAVY_ROUND_S
        if self.waiting_count >= _CROWD_FLOWS:
            heavy.limit_s += max(HEAVY_ROUND_S - light.spent_s, 0.0)
        if self._free_s_max > LIGHT_ROUND_S and not self.waiting_count:  # see `_schedule`
            self.saturation.update(self.steady_s(), is_waiting=False)
        short.spent_s = light.spent_s = heavy.spent_s = 0.0
        self._free_s_max = _UNCONTENDED_S
        if not self.waiting_count:
            self.is_contended, self._has_room = False, True
            return
        try:
            for chosen, length in [(each, len(each.queue)) for each in (short, light, heavy)]:
                for _ in range(length):
                    if chosen.spent_s >= chosen.limit_s:
                        break
                    self._serve_first(chosen)
        finally:  # a failing callback must not stop the other flows
            self.is_contended, self._has_room = False, not self.waiting_count
            if not self.waiting_count:
                self.saturation.update(self.steady_s(), is_waiting=False)
            if self.waiting_count or short.spent_s or light.spent_s or heavy.spent_s:
                self._schedule()

    def _serve_first(self, chosen: _Class) -> None:
        flow = heappop(chosen.queue)[2]
        self.waiting_count -= 1
        if chosen is self._heavy:
            flow.earn(TURN_S)
            if not flow.is_light:
                self._enqueue(flow)
                return
        now_s = self._paid_until_s = self.steady_s()
        self._begin_measuring(flow, now_s)
        self._turn = flow, chosen, now_s, None
        try:
            flow.waiting[0]()  # it stays listed meanwhile, so that `defer` does not queue the flow
        finally:
            self.end()
            del flow.waiting[0]
            if flow.waiting:
                self._enqueue(flow)
        self.after_turn()


@types.coroutine
def time_steps(
    work: Awaitable[_ResultT], clock_s: Callable[[], float], report: Callable[[float], None]
) -> Generator[Any, Any, _ResultT]:
    """Await a coroutine, and report the duration of each step between two of its waits."""
    steps = work.__await__()
    resume: Callable[[Any], Any] = steps.send
    received: Any = None
    while True:
        began_s = clock_s()
        try:
            awaited = [resume(received)]  # a failed future must not stay in this frame
        except StopIteration as done:
            result: _ResultT = done.value
            return result
        finally:
            received = None  # an exception would form a reference cycle with this frame
            report(clock_s() - began_s)
        try:
            resume, received = steps.send, (yield awaited.pop())
        except BaseException as error:  # noqa: BLE001 - the coroutine receives it
            resume, received = steps.throw, error
