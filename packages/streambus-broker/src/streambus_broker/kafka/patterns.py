r"""Regular expressions that cannot be made to take long: clients send them for their topics.

Python's own backtrack, for hours on a malicious pattern. These follow all ways at once, so a name
costs its length times the size of the pattern at most (Thompson 1968). They support RE2's syntax
for plain text: ``. [] [^] \d \w \s ( ) (?: ) | * + ? {m,n} ^ $``.
"""

from __future__ import annotations

from streambus_protocol import NamedTuple

SIZE_MAX = 2_000
"""Steps of one pattern; repetitions count as often as they may occur."""
_REPEATS_MAX = 1_000
_DIGITS = frozenset("0123456789")
_WORD = _DIGITS | frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ_")
_CLASSES = {"d": _DIGITS, "w": _WORD, "s": frozenset(" \t\n\r\f\v")}


class PatternError(ValueError):
    """The text is not a valid pattern, or the pattern is too large."""


class _Characters(NamedTuple):
    """One character: any of these, or any other one."""

    these: frozenset[str]
    negated: bool = False

    def has(self, character: str) -> bool:
        """Whether a character is one of them."""
        return (character in self.these) is not self.negated


class _Fork(NamedTuple):
    """Continue at both places; distances from here."""

    first: int
    second: int


class _Edge(NamedTuple):
    """Continue at the beginning of the text, or at its end."""

    at_end: bool


_Step = _Characters | _Fork | _Edge
_ANY = _Characters(frozenset(), negated=True)


class Pattern:
    """A compiled pattern.

    Args:
        text: The regular expression.

    Raises:
        PatternError: The text is not a valid pattern, or the pattern is too large.
    """

    def __init__(self, text: str) -> None:
        self._steps = _Parser(text).steps()

    def matches(self, name: str) -> bool:
        """Whether the whole name matches.

        Cost: O(length of the name x size of the pattern).
        """
        places = self._reached({0}, at_start=True, at_end=not name)
        for number, character in enumerate(name, 1):
            ahead = set()
            for place in places:
                step = self._steps[place] if place < len(self._steps) else None
                if isinstance(step, _Characters) and step.has(character):
                    ahead.add(place + 1)
            places = self._reached(ahead, at_start=False, at_end=number == len(name))
            if not places:
                return False
        return len(self._steps) in places

    def _reached(self, places: set[int], *, at_start: bool, at_end: bool) -> set[int]:
        """All places that can be reached without another character."""
        found, open_places = set(places), list(places)
        while open_places:
            place = open_places.pop()
            step = self._steps[place] if place < len(self._steps) else None
            ways: tuple[int, ...] = ()
            if isinstance(step, _Fork):
                ways = (place + step.first, place + step.second)
            elif isinstance(step, _Edge) and (at_end if step.at_end else at_start):
                ways = (place + 1,)
            for way in ways:
                if way not in found:
                    found.add(way)
                    open_places.append(way)
        return found


class _Parser:
    """Reads a pattern from left to right."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._place = 0

    def steps(self) -> list[_Step]:
        """Read all of it."""
        steps = self._either()
        if self._place < len(self._text):
            raise PatternError(f"character {self._place + 1} of {self._text!r}: nothing is open")
        return steps

    def _peek(self) -> str:
        return self._text[self._place : self._place + 1]

    def _take(self) -> str:
        character = self._peek()
        if not character:
            raise PatternError(f"{self._text!r} ends too early")
        self._place += 1
        return character

    def _either(self) -> list[_Step]:
        steps = self._sequence()
        while self._peek() == "|":
            self._place += 1
            others = self._sequence()
            steps = [
                _Fork(1, len(steps) + 2), *steps, _Fork(len(others) + 1, len(others) + 1), *others
            ]  # fmt: skip
            self._limit(steps)
        return steps

    def _sequence(self) -> list[_Step]:
        steps: list[_Step] = []
        while self._peek() not in ("", "|", ")"):
            steps += self._repeated(self._atom())
            self._limit(steps)
        return steps

    def _limit(self, steps: list[_Step]) -> None:
        if len(steps) > SIZE_MAX:
            raise PatternError(f"{self._text[:50]!r} is too large: {SIZE_MAX} steps at most")

    def _repeated(self, atom: list[_Step]) -> list[_Step]:
        """One atom and how often it may occur."""
        sign = self._peek()
        if sign not in ("*", "+", "?", "{"):
            return atom
        self._place += 1
        low, high = {"*": (0, None), "+": (1, None), "?": (0, 1)}.get(sign) or self._range()
        if self._peek() == "?":  # as few as possible: the whole name has to match all the same
            self._place += 1
        if len(atom) * (high or low + 1) > SIZE_MAX:
            raise PatternError(f"{self._text[:50]!r} is too large: {SIZE_MAX} steps at most")
        steps = atom * low
        if high is None:
            return [*steps, _Fork(1, len(atom) + 2), *atom, _Fork(-len(atom) - 1, 1)]
        left = (high - low) * (len(atom) + 1)
        for _ in range(high - low):
            steps += [_Fork(1, left), *atom]
            left -= len(atom) + 1
        return steps

    def _range(self) -> tuple[int, int | None]:
        end = self._text.find("}", self._place)
        low, comma, high = self._text[self._place : max(end, 0)].partition(",")
        if not low.isdecimal() or not (high.isdecimal() or not high):
            raise PatternError(f"{self._text!r}: write {{m}}, {{m,}} or {{m,n}}")
        self._place = end + 1
        least, most = int(low), int(high) if high else (None if comma else int(low))
        if least > _REPEATS_MAX or (most is not None and not least <= most <= _REPEATS_MAX):
            raise PatternError(f"{self._text!r}: {{m,n}} with m up to n, {_REPEATS_MAX} at most")
        return least, most

    def _atom(self) -> list[_Step]:
        character = self._take()
        if character == "(":
            if self._text.startswith("?:", self._place):
                self._place += 2
            elif self._peek() == "?":
                raise PatternError(f"{self._text!r}: (?: ) is the only group with a question mark")
            steps = self._either()
            if self._take() != ")":
                raise PatternError(f"{self._text!r}: a group is not closed")
            return steps
        if character == "[":
            return [self._class()]
        if character in ("^", "$"):
            return [_Edge(character == "$")]
        if character in ("*", "+", "?", "{"):
            raise PatternError(f"{self._text!r}: there is nothing to repeat before {character!r}")
        if character == ".":
            return [_ANY]
        return [self._escaped() if character == "\\" else _Characters(frozenset(character))]

    def _escaped(self) -> _Characters:
        character = self._take()
        known = _CLASSES.get(character.lower())
        if known is not None:
            return _Characters(known, negated=character.isupper())
        if character.isalnum():
            raise PatternError(f"{self._text!r}: \\{character} is not supported")
        return _Characters(frozenset(character))

    def _class(self) -> _Characters:
        negated = self._peek() == "^"
        self._place += negated
        these: set[str] = set()
        first = True
        while first or self._peek() != "]":
            first = False
            character = self._take()
            if character == "\\":
                escaped = self._escaped()
                if escaped.negated:
                    raise PatternError(f"{self._text!r}: no class without its letters within []")
                these |= escaped.these
                continue
            if self._peek() == "-" and self._text[self._place + 1 : self._place + 2] not in (
                "", "]"
            ):  # fmt: skip
                self._place += 1
                last = self._take()
                if not ord(character) <= ord(last) < 0x250:
                    raise PatternError(f"{self._text!r}: {character}-{last} is no range")
                these |= {chr(code) for code in range(ord(character), ord(last) + 1)}
            else:
                these.add(character)
        self._place += 1
        return _Characters(frozenset(these), negated=negated)
