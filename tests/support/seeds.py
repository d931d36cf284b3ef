"""Seeds for random tests, and the runner of ``simulate``: many seeds, or one seed twice."""

from __future__ import annotations

import argparse
import gc
import logging
import os
import sys
import traceback
import zlib
from collections import Counter
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from tests.support import violations

if TYPE_CHECKING:
    from collections.abc import Callable

_PROGRESS_SEEDS = 100
_COLLECT_SEEDS = 10
_WORK_STEPS_S = (0.003, 0.007, 0.001)  # a read has 6 ms, and a time slice 5 ms


def chosen_seed() -> int:
    """Print and return the running test's seed, which changes only with ``STREAMBUS_TEST_SEED``."""
    test = os.environ.get("PYTEST_CURRENT_TEST", "")
    variant = os.environ.get("STREAMBUS_TEST_SEED", "0")
    seed = zlib.crc32(f"{variant} {test}".encode())
    print(f"seed {seed}, from STREAMBUS_TEST_SEED={variant}")
    return seed


def slow_down_some(simulation: Any) -> None:
    """In every third seed, let reads and time slices take time, so that long work pauses."""
    turn, rest = divmod(simulation.seed, 3)
    if rest == 1:
        simulation.work_step_s = _WORK_STEPS_S[turn % len(_WORK_STEPS_S)]
        simulation.counts["slow reads"] += 1


def simulate(
    subject: str,
    scenario: Callable[..., Any],
    duration_s: float | None,
    arguments: list[str],
    run: Callable[[int, float | None], Any] | None = None,
) -> int:
    """Run all seeds, even after a failure; return 0 if all pass, and 8 otherwise.

    Args:
        subject: the suite's name on the command line.
        scenario: the factory, called as ``scenario(seed, duration_s, keep_trace=...)``.
        duration_s: the default virtual seconds of fault injection; None lets each seed decide.
        arguments: the command line's arguments.
        run: a faster way to run many seeds; returns the outcome for a seed and a duration.
    """
    parser = argparse.ArgumentParser(prog=f"simulate {subject}")
    parser.add_argument("--seeds", type=int, default=100, help="how many seeds to run")
    parser.add_argument("--first", type=int, default=0, help="the first of them")
    parser.add_argument("--seed", type=int, help="run this one alone, twice, and compare")
    parser.add_argument(
        "--duration", type=float, default=duration_s, help="virtual seconds of faults"
    )
    parser.add_argument("--trace", action="store_true", help="print the events of --seed")
    parser.add_argument("--late", action="store_true", help="deliver some writes seconds late")
    options = parser.parse_args(arguments)
    if options.late:
        scenario, run = partial(_with_late_delivery, scenario), None
    if options.seed is not None:
        return _check_determinism(scenario, options.seed, options.duration, trace=options.trace)
    tally = Tally()
    run = run or (lambda seed, duration_s: scenario(seed, duration_s).run())
    # Clients warn of every fault that they meet, which would bury the names of failed seeds.
    logging.getLogger("streambus_client").addHandler(logging.NullHandler())
    gc.disable()  # reference counting frees most garbage; the rest goes between seeds
    try:
        for seed in range(options.first, options.first + options.seeds):
            tally.run(run, seed, options.duration)
            if tally.seeds == 1:
                gc.collect()
                gc.freeze()  # exempt long-lived objects from collections
            elif tally.seeds % _COLLECT_SEEDS == 0:
                gc.collect()
            if tally.seeds % _PROGRESS_SEEDS == 0 and tally.seeds < options.seeds:
                print(tally.line(), flush=True)
    finally:
        gc.enable()
    print(tally.line())
    for title, counts in (("what happened", tally.counts), ("what was done", tally.work)):
        if counts:
            print(f"{title}: " + ", ".join(f"{kind} {n}" for kind, n in counts.most_common()))
    return 8 if tally.failed else 0


def _with_late_delivery(scenario: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    run = scenario(*arguments, **options)
    network = run.simulation.network
    network.use(replace(network.faults, late_probability=0.003, late_s_max=4.0))
    return run


def _cpu_s() -> float:
    """CPU seconds of this process and its ended children."""
    return sum(os.times()[:4])


class Tally:
    """The totals of many runs."""

    def __init__(self) -> None:
        self.seeds = 0
        self.failed: list[int] = []
        self.operations = 0
        self.acknowledged = 0
        self.virtual_s = 0.0
        self.counts: Counter[str] = Counter()
        self.work: Counter[str] = Counter()
        self._began_s = _cpu_s()

    def run(self, run: Callable[..., Any], seed: int, duration_s: float | None) -> None:
        """Run one seed; where it fails, say so at once."""
        self.seeds += 1
        try:
            with violations.raised():
                outcome = run(seed, duration_s)
        except Exception:  # noqa: BLE001 - every seed is run, the failed ones are named
            traceback.print_exc()
            print(f"seed {seed} failed", flush=True)
            self.failed.append(seed)
            return
        self.virtual_s += outcome.virtual_s
        self.acknowledged += outcome.acknowledged
        self.operations += outcome.acknowledged + outcome.consumed
        self.counts += outcome.counts
        self.work.update(getattr(outcome, "work", ()))  # only runs with workers count it

    def line(self) -> str:
        """One line of figures; an operation is a record acknowledged or read."""
        cpu_s = max(_cpu_s() - self._began_s, 1e-9)
        rate = self.operations / max(self.virtual_s, 1e-9)
        return (
            f"{self.seeds} seeds, {sum(self.counts.values())} faults,"
            f" {self.acknowledged} acknowledged records,"
            f" {self.virtual_s:.0f} virtual seconds at {rate:.0f} operations/s"
            f" in {cpu_s:.0f} CPU s: {self.virtual_s / cpu_s:.1f} simulated hours per CPU-hour,"
            f" {cpu_s / self.seeds:.2f} CPU s a seed; failed: {self.failed or 'none'}"
        )


def _check_determinism(
    scenario: Callable[..., Any], seed: int, duration_s: float | None, *, trace: bool
) -> int:
    """Run one seed twice, and see that both runs are the same, be it that both fail."""
    digests: list[str] = []
    status = 0
    for keep_trace in (trace, False):
        run = scenario(seed, duration_s, keep_trace=keep_trace)
        try:
            with violations.raised():
                outcome = run.run()
        except Exception:  # noqa: BLE001 - shown with the trace
            status = 8
            if not digests:
                print("\n".join(run.simulation.lines), file=sys.stderr)
                traceback.print_exc()
        else:
            if not digests:
                print("\n".join(outcome.lines))
                print(outcome)
        digests.append(run.simulation.digest)
    same = digests[0] == digests[1]
    print("repeats exactly" if same else "DOES NOT REPEAT")
    return status if same else 8
