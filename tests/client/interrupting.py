"""Raise an exception before a chosen line of the client, as a signal handler may.

Real signals rarely arrive at the worst moment, so tests try every line in turn.
"""

from __future__ import annotations

import ast
import dis
import sys
from functools import cache
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

import streambus_client
from tests.support.garbage import collector_paused

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType

_HOME = str(Path(streambus_client.__file__).parent)


class Interruption(Exception):  # noqa: N818 - like KeyboardInterrupt, it is no error of the call
    """An exception from a signal handler, such as a task queue's soft time limit."""


@cache
def _uninterruptible_lines(path: str) -> frozenset[int]:
    """Lines before which no handler can run: the interpreter looks for signals at calls and jumps.

    So a line behind a plain assignment is none of its places. Nor is the `with` line that tracing
    visits again when the block is left: the release of the lock follows without a look. Nor is a
    plain assignment that opens a `finally` block: the last look was within the `try`.
    """
    quiet: set[int] = set()
    _visit(ast.parse(Path(path).read_text(encoding="utf-8")).body, False, quiet)
    return frozenset(quiet)


def _visit(block: list[ast.stmt], is_quiet: bool, quiet: set[int]) -> None:
    for statement in block:
        if is_quiet or isinstance(statement, ast.With):
            quiet.add(statement.lineno)
        if isinstance(statement, ast.FunctionDef) and statement.name == "__exit__":
            quiet.add(statement.body[0].lineno)  # Python offers no guard there (bpo-29988)
            if ast.unparse(statement.body[0]).startswith("if not owns_state[0]:"):
                quiet.add(statement.body[1].lineno)  # the check for a fork calls nothing
        if isinstance(statement, ast.If):
            inner = is_quiet and not _calls(statement.test)
            _visit(statement.body, inner, quiet)
            _visit(statement.orelse, inner, quiet)
        else:
            for name in ("body", "orelse", "finalbody"):
                inside = getattr(statement, name, [])
                _visit(inside, name == "finalbody" and bool(inside) and _is_plain(inside[0]), quiet)
            for handler in getattr(statement, "handlers", []):
                _visit(handler.body, False, quiet)
        if not isinstance(statement, ast.If):
            is_quiet = isinstance(statement, ast.Assign)
        is_quiet = is_quiet and not _calls(statement)


def _is_plain(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Assign) and not _calls(statement)


def _calls(node: ast.AST) -> bool:
    kinds = ast.Call | ast.Await | ast.Yield | ast.YieldFrom | ast.comprehension
    return any(isinstance(each, kinds) for each in ast.walk(node))


@collector_paused()
def interrupted(
    call: Callable[[], object], step: int, handler: Callable[[], object] | None = None
) -> str | None:
    """Run ``call`` up to its ``step``-th line in the client; None if it ended before.

    Args:
        call: uses a client.
        step: the number of the line, from 1.
        handler: called at that line, after which the call continues. By default, an exception is
            raised instead.

    Returns:
        The line before which the call was interrupted.
    """
    left = step
    place: list[str] = []

    def trace(frame: FrameType, event: str, _: Any) -> Any:
        nonlocal left
        path = frame.f_code.co_filename
        if place or not path.startswith(_HOME):
            return None
        if path.endswith("polled.py"):  # the program's own loop over records that it has received
            return None
        if event == "line" and frame.f_lineno not in _uninterruptible_lines(path):
            if dis.opname[frame.f_code.co_code[frame.f_lasti]] == "CLEANUP_THROW":
                return trace  # Python 3.15 reports a line as an `await` ends, but runs no handler
            left -= 1
            if left == 0:
                place.append(f"{path[len(_HOME) :]}:{frame.f_lineno}")
                if handler is not None:
                    handler()
                    return None
                raise Interruption(place[0])
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        # A trace function can raise while an `except` block ends, which a signal cannot. The
        # handled exception then stays in `sys.exc_info`, so use a generator, which has its own.
        next(each() for each in [call])
    except Interruption:
        pass
    finally:
        sys.settrace(before)
    return place[0] if place else None


@collector_paused()
def signalled(
    call: Callable[[], object],
    step: int,
    handler: Callable[[], object],
    counts: Callable[[FrameType], bool],
) -> str | None:
    """Run ``call``, and ``handler`` at the ``step``-th check for signals in the client.

    Unlike `interrupted`, this reaches the checks within a line. CPython checks when a function
    starts, after ``yield``, when a built-in function returns, and when a loop repeats. Checks
    in frames that ``counts`` rejects are skipped.

    Returns:
        Where the handler ran; None if the call ended before.
    """
    steps, place = count(1), list[str]()

    def check(frame: FrameType, kind: str) -> None:
        path = frame.f_code.co_filename
        if path.startswith(_HOME) and counts(frame) and next(steps) == step:
            place.append(f"{path[len(_HOME) :]}:{frame.f_lineno} ({kind})")
            handler()

    def profile(frame: FrameType, event: str, function: Any) -> None:
        if event != "c_return":
            return
        if function.__name__ != "__enter__" or sys.version_info < (3, 15):  # 3.14 checks in `with`
            check(frame, "after a call")

    def trace(frame: FrameType, *_: Any) -> Any:
        if place or not frame.f_code.co_filename.startswith(_HOME):
            return None
        previous = frame.f_lasti
        opcode, argument = frame.f_code.co_code[previous : previous + 2]
        if opcode == dis.opmap["RESUME"] and argument % 4 < 2:  # not after `yield from` or `await`
            if argument % 4 and sys.version_info >= (3, 15):
                frame.f_trace_opcodes = True  # `close` looks the same here, but makes no check
            else:
                check(frame, "on entry")

        def trace_lines(frame: FrameType, event: str, _: Any) -> Any:
            nonlocal previous
            if frame.f_trace_opcodes:
                frame.f_trace_opcodes = False
                if event != "exception":
                    check(frame, "on entry")
            if event == "line" and frame.f_lasti <= previous:
                check(frame, "in a loop")
            previous = frame.f_lasti
            return trace_lines

        return trace_lines

    before = sys.gettrace(), sys.getprofile()
    sys.settrace(trace)
    sys.setprofile(profile)
    try:
        call()
    finally:
        sys.settrace(before[0])
        sys.setprofile(before[1])
    return place[0] if place else None
