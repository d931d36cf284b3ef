"""A linearizability checker for histories of concurrent operations.

The search follows Wing and Gong (1993), with the memoisation of Lowe (2017). Take any operation
that no finished operation precedes, see whether its result fits the state, and continue with the
others. Each pair of operation set and state is visited once. Keys are independent, so each key's
history is checked separately (Herlihy and Wing's locality).

An operation whose outcome is unknown may have happened at any time after its beginning, or never.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable

FOREVER = float("inf")

UNSEEN = object()
"""A placeholder for any value that no operation has observed."""


class Operation(NamedTuple):
    """One operation on one key, as its client saw it.

    ``kind`` is ``"read"`` (``result`` is the value), ``"write"`` (of ``value``) or ``"cas"`` (from
    ``expected`` to ``value``; ``result`` says whether it was done). A key that was never written
    reads as None.
    """

    client: int
    key: str
    kind: str
    value: object
    expected: object
    result: object
    begin: float
    end: float
    """``FOREVER`` if the outcome is unknown; ``result`` means nothing then."""


def _step(state: object, operation: Operation) -> tuple[bool, object]:
    """Return whether the observed result is possible in ``state``, and the resulting state."""
    known = operation.end != FOREVER
    if operation.kind == "read":
        return (not known or operation.result == state), state
    if operation.kind == "write":
        return True, operation.value
    done = state == operation.expected
    return (not known or operation.result == done), (operation.value if done else state)


def find_violation(operations: Iterable[Operation]) -> list[Operation] | None:
    """Return the history of a key that is not linearizable, or None.

    Cost: exponential in the number of operations that overlap, for each key.
    """
    by_key: dict[str, list[Operation]] = {}
    for operation in operations:
        by_key.setdefault(operation.key, []).append(operation)
    for history in by_key.values():
        relevant = _drop_unobserved(history)
        if not _is_linearizable(relevant):
            return relevant
    return None


def _drop_unobserved(history: list[Operation]) -> list[Operation]:
    """Drop operations of unknown outcome that cannot affect the verdict, to shorten the search.

    Reads of unknown outcome never matter. A write of unknown outcome does not matter if no
    operation has seen its value, unless a compare-and-set failed, which that write could explain.
    """
    seen = {each.result for each in history if each.kind == "read" and each.end != FOREVER}
    seen |= {each.expected for each in history if each.kind == "cas"}
    failed = any(each.kind == "cas" and each.end != FOREVER and not each.result for each in history)
    relevant = []
    for each in history:
        if each.end != FOREVER or each.value in seen:
            relevant.append(each)
        elif each.kind != "read" and failed:
            relevant.append(each._replace(value=UNSEEN))
    return [each for each in relevant if each.end != FOREVER or each.kind != "read"]


def _is_linearizable(history: list[Operation]) -> bool:
    history = sorted(history, key=lambda each: each.begin)
    required = 0
    for position, each in enumerate(history):
        if each.end != FOREVER:
            required |= 1 << position
    explored: set[tuple[int, object]] = set()
    stack: list[tuple[int, object]] = [(0, None)]
    while stack:
        done, state = stack.pop()
        if done & required == required:
            return True
        if (done, state) in explored:
            continue
        explored.add((done, state))
        # The operation that ends first is tried first: it is pushed last.
        for position in sorted(_possible_next(history, done), key=lambda at: -history[at].end):
            fits, after = _step(state, history[position])
            if fits:
                stack.append((done | 1 << position, after))
    return False


def _possible_next(history: list[Operation], done: int) -> list[int]:
    """Return the positions of the operations that may be linearized next."""
    first = (~done & (done + 1)).bit_length() - 1
    horizon = FOREVER
    candidates = []
    has_unobserved_write = False
    for position in range(first, len(history)):
        each = history[position]
        # The operation that ends first must precede all that begin after its end.
        if each.begin > horizon:
            break
        if done >> position & 1:
            continue
        horizon = min(horizon, each.end)
        if each.value is UNSEEN and each.kind == "write":
            # Unobserved writes are interchangeable, so only the first is tried.
            if has_unobserved_write:
                continue
            has_unobserved_write = True
        candidates.append(position)
    return [position for position in candidates if history[position].begin <= horizon]
