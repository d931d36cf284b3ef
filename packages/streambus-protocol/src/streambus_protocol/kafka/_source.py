"""Builds the straight-line Python source that the encoder and decoder compilers generate.

Each generated line is mapped to the message field that it handles. If a line raises, the line
number in the traceback identifies the invalid field, so errors need no separate validator.
"""

from __future__ import annotations

import struct
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import TracebackType


class FixedFields:
    """Consecutive fields of a fixed size, which one ``struct`` call will read or write."""

    def __init__(self, source: SourceBuilder) -> None:
        self._source = source
        self._fields: list[tuple[str, str, str]] = []

    def __bool__(self) -> bool:
        return bool(self._fields)

    def add(self, code: str, name: str) -> None:
        """Add a field, given its ``struct`` code and its variable name (empty for padding)."""
        self._fields.append((code, name, self._source.path))

    def clear(self) -> None:
        """Forget the collected fields, once their ``struct`` call has been emitted."""
        self._fields.clear()

    @property
    def codes(self) -> str:
        """The struct codes of all fields."""
        return "".join(code for code, _, _ in self._fields)

    @property
    def names(self) -> str:
        """The variable names of all fields, separated by commas."""
        return ", ".join(name for _, name, _ in self._fields if name)

    @property
    def field_paths(self) -> str:
        """The paths of the fields, for the error message if their ``struct`` call fails."""
        return " or ".join(dict.fromkeys(path for _, _, path in self._fields if path))


class SourceBuilder:
    """Lines of a function under construction, and the constants that they use."""

    def __init__(self, title: str) -> None:
        self.title = f"<kafka {title}>"
        self.names: dict[str, Any] = {}
        self._lines: list[str] = []
        self._fields: list[str] = []
        self._path: list[str] = []
        self._depth = 0
        self._variable_count = 0

    def add(self, *lines: str, serves: str = "") -> None:
        """Add source lines at the current indentation.

        Errors in them are attributed to the field ``serves``, or by default to the current field.
        """
        for line in lines:
            self._lines.append("  " * self._depth + line)
            self._fields.append(serves or self.path)

    @property
    def path(self) -> str:
        """The path of the field for which code is being generated, such as ``topics[].name``."""
        return ".".join(self._path)

    @contextmanager
    def block(self, head: str) -> Iterator[None]:
        """Add a line and indent what follows."""
        self.add(head)
        self._depth += 1
        yield
        self._depth -= 1

    @contextmanager
    def field(self, name: str) -> Iterator[None]:
        """Attribute the following lines to a field."""
        self._path.append(name)
        yield
        self._path.pop()

    def new_variable(self) -> str:
        """Return a new, unused variable name."""
        self._variable_count += 1
        return f"v{self._variable_count}"

    def constant(self, value: Any) -> str:
        """Add a value to the generated function's globals, and return its name there."""
        name = f"c{len(self.names)}"
        self.names[name] = value
        return name

    def struct(self, codes: str, method: str) -> str:
        """Return a global name for a method of the big-endian ``Struct`` with format ``codes``."""
        name = f"{method}_{codes}".replace("?", "t")
        self.names[name] = getattr(struct.Struct(f">{codes}"), method)
        return name

    def compile(self) -> Callable[..., Any]:
        """Compile the function, which must come first in the source."""
        code = compile("\n".join(self._lines), self.title, "exec")
        exec(code, self.names)  # noqa: S102 - the source is made of our own declarations alone
        function: Callable[..., Any] = self.names["run"]
        return function

    def field_at(self, trace: TracebackType | None) -> str:
        """Return the path of the field whose generated code raised; empty if there is none."""
        where = ""
        while trace is not None:
            if trace.tb_frame.f_code.co_filename == self.title:
                where = self._fields[trace.tb_lineno - 1]
            trace = trace.tb_next
        return where
