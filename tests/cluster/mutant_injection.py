"""Applies a seeded bug to the running program by replacing the code of the affected functions."""

from __future__ import annotations

import contextlib
import functools
import importlib
import inspect
import io
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any

import pytest

from tests.support.seeded_bugs import patched

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import ModuleType

    from tests.support.seeded_bugs import Mutant

PYTEST_OPTIONS = ("-q", "-W", "ignore::pytest.PytestAssertRewriteWarning")
"""Injecting a mutant imports modules that pytest would rewrite."""


def _resolve_module(module: str) -> ModuleType:
    """Resolve a module name that is either relative to the broker package or fully qualified."""
    whole = module if module.startswith("streambus_") else f"streambus_broker.{module}"
    return importlib.import_module(whole)


@functools.cache
def source_of(module: str) -> str:
    """The source of a module; read once, so that all tries are of the same."""
    return Path(str(_resolve_module(module).__file__)).read_text(encoding="utf-8")


def changed_functions(mutant: Mutant) -> list[tuple[FunctionType, CodeType]]:
    """The function that the mutant changes, with its code to be.

    Raises:
        LookupError: The place is not found exactly once.
    """
    module = _resolve_module(mutant.module)
    changed = compile(patched(source_of(mutant.module), mutant), str(module.__file__), "exec")
    after = dict(_codes(changed))
    return [
        (function, after[name]) for name, function in _functions(module) if name == mutant.function
    ]


def apply(mutant: Mutant) -> None:
    """Change the running program.

    Raises:
        LookupError: As for `changed_functions`.
    """
    for function, code in changed_functions(mutant):
        function.__code__ = code


@contextlib.contextmanager
def injected(mutant: Mutant) -> Iterator[None]:
    """Change the running program for a while.

    Raises:
        LookupError: As for `changed_functions`.
    """
    changes = changed_functions(mutant)
    before = [function.__code__ for function, _ in changes]
    try:
        for function, code in changes:
            function.__code__ = code
        yield
    finally:
        for (function, _), code in zip(changes, before, strict=True):
            function.__code__ = code


def failure_with(mutant: Mutant, test: str) -> str:
    """Run a test with the bug, in a process of its own; give why it fails, or an empty text."""
    with ProcessPoolExecutor(1, max_tasks_per_child=1) as pool:
        return pool.submit(_run_with, mutant, test).result()


class _Failure:
    """A plugin that keeps why a test's body failed; a broken fixture proves nothing."""

    reason = ""

    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        error = call.excinfo
        if call.when == "call" and error and not error.errisinstance(pytest.skip.Exception):
            self.reason = error.exconly().partition("\n")[0]


def _run_with(mutant: Mutant, test: str) -> str:
    apply(mutant)
    failure = _Failure()
    with contextlib.redirect_stdout(io.StringIO()):
        pytest.main(["-x", *PYTEST_OPTIONS, test], [failure])
    return failure.reason


def _codes(code: CodeType) -> Iterator[tuple[str, CodeType]]:
    """The code of every function outside other functions, by qualified name."""
    for constant in code.co_consts:
        if not isinstance(constant, CodeType):
            continue
        if constant.co_flags & inspect.CO_OPTIMIZED:  # a function; a class body is not
            yield constant.co_qualname, constant
        else:
            yield from _codes(constant)


def _functions(module: ModuleType) -> Iterator[tuple[str, FunctionType]]:
    """Every function and method that a module defines."""
    holders: list[Any] = [module]
    holders += [each for each in vars(module).values() if _is_own_class(each, module)]
    for holder in holders:
        for value in vars(holder).values():
            function = value
            if isinstance(value, property):
                function = value.fget
            elif isinstance(value, staticmethod | classmethod):
                function = value.__func__
            if isinstance(function, FunctionType) and function.__module__ == module.__name__:
                yield function.__qualname__, function


def _is_own_class(value: object, module: ModuleType) -> bool:
    return isinstance(value, type) and value.__module__ == module.__name__
