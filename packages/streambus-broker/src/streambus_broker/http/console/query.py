"""The parser for the console's search query language. Pure.

    value.user = "alice" and offset > 1200
    key ~ ord and not header.test = yes
    since -15m failed or refused

Rules:

- ``FIELD OP LITERAL`` compares. Fields are ``key``, ``value``, ``header.NAME``, ``offset``,
  ``partition`` and ``size`` (bytes of the value); ``value.items[0].sku`` selects a JSON field.
  ``~`` means *contains*, ignoring case.
- A bare word or quoted string is searched for in keys and values.
- ``since TIME`` and ``until TIME`` bound the time. ``14:00`` is today, ``-5m`` five minutes ago.
  Times are UTC, as the pages show them.
- Adjacent conditions must all hold; ``and``, ``or``, ``not`` and brackets have their usual meaning.
- There is no function, loop or pattern: a search examines each record at most once.
"""

from __future__ import annotations

import datetime as dt
import re
from typing import TypeAlias

from streambus_client.errors import InputError
from streambus_client.inputs.quantities import invalid
from streambus_client.inputs.times import parse_moment
from streambus_protocol import NamedTuple

LENGTH_MAX = 1000
_DEPTH_MAX = 20
_TOKEN = re.compile(
    r"""\s*(?:
    (?P<text> "(?:[^"\\]|\\.)*" | '(?:[^'\\]|\\.)*' )
    | (?P<op> <= | >= | != | [=<>~] )
    | (?P<bracket> [()] )
    | (?P<word>
        (?: [^\s"'()=<>~!] | !(?!=) )
        (?: [^\s"'()=<>~!\[] | !(?!=) | \[[^\]\s]*\] | (?<=\.)"[^"]*" )*
      )
    )""",
    re.VERBOSE,
)
_STEP = re.compile(r"""\.(?:"([^"]+)"|([^.\[\]"]+))|\[(\d{1,9})\]""")
_ROOTS = ("key", "value", "header", "offset", "partition", "size")
_NUMBERS = ("offset", "partition", "size")
_NUMBER = re.compile(r"-?\d+(\.\d+)?([eE][+-]?\d{1,3})?")
_NUMBER_CHARACTERS_MAX = 39
_SPAN = re.compile(r"(?:[\d.]+[a-z]+)+")
_CLOCK = re.compile(r"\d{1,2}:\d\d(:\d\d(\.\d{1,6})?)?")
_DAY = re.compile(r"\d{4}-\d\d-\d\d")

Scalar: TypeAlias = str | int | float | bool | None


class QueryError(ValueError):
    """The search query is invalid.

    Attributes:
        problem: The error in the query, and how to correct it.
        position: The error's character offset in the query.
    """

    def __init__(self, problem: str, position: int) -> None:
        self.problem = problem
        self.position = position
        super().__init__(f"{problem} (at character {position + 1})")


class Field(NamedTuple):
    """The field to compare: a root such as ``value``, and the path into it."""

    root: str
    path: tuple[str | int, ...] = ()


class Compare(NamedTuple):
    """``FIELD OP LITERAL``; ``text`` is the literal as it was written, without quotes."""

    field: Field
    op: str
    literal: Scalar
    text: str


class Contains(NamedTuple):
    """A condition that matches records whose key or value contains the text."""

    text: str


class Within(NamedTuple):
    """The time range from ``since_ms`` up to but excluding ``until_ms``; None for no bound."""

    since_ms: int | None
    until_ms: int | None


class Not(NamedTuple):
    """The negation of a condition."""

    part: Node


class All(NamedTuple):
    """A conjunction of conditions; true if empty."""

    parts: tuple[Node, ...]


class Some(NamedTuple):
    """A disjunction of conditions."""

    parts: tuple[Node, ...]


Node: TypeAlias = Compare | Contains | Within | Not | All | Some


class _Token(NamedTuple):
    kind: str
    text: str
    position: int


def parse(line: str, now_ms: int) -> Node:
    """Parse a search query.

    Args:
        line: The query's text; empty finds everything.
        now_ms: The current time, used to resolve times such as ``-5m`` and ``14:00``.

    Raises:
        QueryError: The query is invalid.
    """
    if len(line) > LENGTH_MAX:
        raise QueryError(f"the query is too long: use at most {LENGTH_MAX} characters", LENGTH_MAX)
    return _Parser(line, now_ms).parse()


def _tokens(line: str) -> list[_Token]:
    found, position = [], 0
    while line[position:].strip():
        match = _TOKEN.match(line, position)
        if match is None:
            at = position + len(line[position:]) - len(line[position:].lstrip())
            quote = line[at] in "\"'"
            problem = "a quote is not closed" if quote else f"{line[at]!r} is not allowed here"
            raise QueryError(problem, at)
        kind = str(match.lastgroup)
        found.append(_Token(kind, match[kind], match.start(kind)))
        position = match.end()
    return found


class _Parser:
    """A recursive descent parser for ``or``, ``and``, ``not``, brackets and conditions."""

    def __init__(self, line: str, now_ms: int) -> None:
        self._tokens = _tokens(line)
        self._end = _Token("end", "", len(line))
        self._at = 0
        self._depth = 0
        self._now_ms = now_ms

    def parse(self) -> Node:
        if not self._tokens:
            return All(())
        found = self._some()
        rest = self._peek()
        if rest.kind != "end":
            raise QueryError("unmatched closing bracket", rest.position)
        return found

    def _peek(self, ahead: int = 0) -> _Token:
        at = self._at + ahead
        return self._tokens[at] if at < len(self._tokens) else self._end

    def _take(self) -> _Token:
        token = self._peek()
        self._at += 1
        return token

    def _is(self, *words: str) -> bool:
        token = self._peek()
        return token.kind == "word" and token.text.lower() in words

    def _some(self) -> Node:
        parts = [self._all()]
        while self._is("or"):
            self._take()
            parts.append(self._all())
        return parts[0] if len(parts) == 1 else Some(tuple(parts))

    def _all(self) -> Node:
        parts = [self._not()]
        while self._is("and") or not (
            self._is("or") or self._peek().kind == "end" or self._peek().text == ")"
        ):
            if self._is("and"):
                self._take()
            parts.append(self._not())
        return parts[0] if len(parts) == 1 else All(tuple(parts))

    def _not(self) -> Node:
        self._depth += 1
        if self._depth > _DEPTH_MAX:
            raise QueryError("too many brackets", self._peek().position)
        try:
            if self._is("not") and self._peek(1).kind not in ("op", "end"):
                self._take()
                return Not(self._not())
            return self._one()
        finally:
            self._depth -= 1

    def _one(self) -> Node:
        token = self._take()
        if token.text == "(" and token.kind == "bracket":
            inner = self._some()
            closing = self._take()
            if closing.text != ")" or closing.kind != "bracket":
                raise QueryError("a bracket is not closed", token.position)
            return inner
        if token.kind == "end":
            raise QueryError("a condition is missing at the end", token.position)
        if token.kind in ("op", "bracket"):
            raise QueryError(f"a field or a text is missing before {token.text}", token.position)
        follows = self._peek()
        if token.kind == "word" and follows.kind == "op":
            return self._compare(token)
        is_bound = token.kind == "word" and token.text.lower() in ("since", "until")
        if is_bound and follows.kind in ("word", "text"):
            at_ms = self._time()
            return Within(at_ms, None) if token.text.lower() == "since" else Within(None, at_ms)
        return Contains(_plain(token))

    def _compare(self, token: _Token) -> Node:
        field, op, literal = _field(token), self._take(), self._take()
        if literal.kind not in ("word", "text"):
            raise QueryError(f"a value is missing after {op.text}", literal.position)
        text = _plain(literal)
        value = text if literal.kind == "text" else _scalar(text)
        if field.root in _NUMBERS and (op.text == "~" or type(value) is not int):
            problem = f"{field.root} must be compared with an integer, as in {field.root} > 100"
            raise QueryError(problem, literal.position)
        return Compare(field, op.text, value, text)

    def _time(self) -> int:
        """Parse a time: one word, or a date followed by a time of day."""
        token = self._take()
        text = _plain(token)
        clock = self._peek()
        if _DAY.fullmatch(text) and clock.kind == "word" and _CLOCK.fullmatch(clock.text):
            text += f" {self._take().text}"
        if self._peek().kind == "word" and self._peek().text == "UTC" and ":" in text:
            text += f" {self._take().text}"
        try:
            return parse_time_ms(text, self._now_ms)
        except InputError as error:
            raise QueryError(f"{error} (times are UTC)", token.position) from error


def parse_time_ms(text: str, now_ms: int) -> int:
    """Read a time as milliseconds since 1970. The default zone is UTC, and ``5m`` means ``-5m``.

    Raises:
        InputError: The text is not a time, or is ambiguous.
    """
    now = dt.datetime.fromtimestamp(now_ms / 1000, dt.UTC)
    moment = parse_moment(f"-{text}" if _SPAN.fullmatch(text) else text, now, dt.UTC)
    if moment.note:  # an ambiguous small number; the page cannot show the parser's warning
        raise invalid(text, "is not a time; write 14:00, 2026-12-17 14:00 or -5m")
    return moment.ms


def _plain(token: _Token) -> str:
    """A token's text without quotes."""
    if token.kind != "text":
        return token.text
    return re.sub(r"\\(.)", r"\1", token.text[1:-1], flags=re.DOTALL)


def _scalar(text: str) -> Scalar:
    """Parse a word as a number, true, false or null; otherwise return the word."""
    if text in ("true", "false", "null"):
        return {"true": True, "false": False, "null": None}[text]
    number = read_number(text)
    return text if number is None else number


def read_number(text: str) -> int | float | None:
    """Parse a JSON number; None if the text is not a number."""
    if len(text) > _NUMBER_CHARACTERS_MAX or not (found := _NUMBER.fullmatch(text)):
        return None
    return float(text) if found.lastindex else int(text)


def _field(token: _Token) -> Field:
    """Parse a field name and its JSON path."""
    root = re.split(r"[.\[]", token.text, maxsplit=1)[0]
    if root not in _ROOTS:
        problem = f"{token.text!r:.60} is not a field: write value.{token.text:.60}, or one of "
        raise QueryError(problem + ", ".join(_ROOTS), token.position)
    rest, path = token.text[len(root) :], []
    while rest:
        step = _STEP.match(rest)
        if step is None:
            raise QueryError(
                f"{rest!r:.60} is not a valid path: write value.name[0]", token.position
            )
        path.append(int(step[3]) if step[3] is not None else step[1] or step[2])
        rest = rest[step.end() :]
    if root in _NUMBERS and path:
        raise QueryError(f"{root} is a number and has no subfields", token.position)
    if root == "header":
        if not path:
            raise QueryError("the header name is missing: write header.NAME", token.position)
        path = [token.text.removeprefix("header.").strip('"')]  # a header's name may have dots
    return Field(root, tuple(path))
