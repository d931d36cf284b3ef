"""Rules and rule tables, which define how each Kafka configuration key is converted.

A table maps each key to one `Rule`, or to several if the key converts to several settings. A rule
either converts (``convert`` and ``target``), or states an outcome with its reason. ``harmless``
recognises the values of an unsupported key that match StreamBus's behaviour anyway.
"""

from __future__ import annotations

import enum
import fnmatch
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from streambus_migrate.config.values import Value, text


class Disposition(enum.StrEnum):
    """The conversion outcome for one line of a Kafka configuration file."""

    SAME = "same"
    CONVERTED = "converted"
    NOT_NEEDED = "not needed"
    OVERRIDDEN = "overridden"
    NOT_SUPPORTED = "not supported"
    UNKNOWN = "unknown"
    INVALID = "invalid"
    MISSING = "missing"

    @property
    def lost(self) -> bool:
        """Whether this outcome means that the result is incomplete."""
        return self in {
            Disposition.NOT_SUPPORTED,
            Disposition.UNKNOWN,
            Disposition.INVALID,
            Disposition.MISSING,
        }


@dataclass(frozen=True, slots=True)
class Target:
    """A StreamBus setting that conversion may produce; a test compares it with the real setting.

    Attributes:
        type: ``int``, ``bool`` or ``str``.
        minimum: Smallest integer, inclusive.
        maximum: Largest integer, inclusive.
        unlimited: Whether -1 stands for no limit.
        choices: Allowed words; empty if any text will do.
        default: StreamBus's default value.
    """

    type: type[int] | type[bool] | type[str]
    minimum: int | None = None
    maximum: int | None = None
    unlimited: bool = False
    choices: tuple[str, ...] = ()
    default: Value | None = None

    def problem(self, value: Value) -> str:
        """Explain why ``value`` is invalid for this setting; return an empty string if valid."""
        if self.choices and value not in self.choices:
            return f"takes only {', '.join(self.choices)}"
        if self.type is not int or not isinstance(value, int) or (self.unlimited and value == -1):
            return ""
        low, high = self.minimum, self.maximum
        if (low is not None and value < low) or (high is not None and value > high):
            bounds = f"at least {low}" if high is None else f"{low} to {high}"
            return f"takes {bounds}" + (", or -1 for no limit" if self.unlimited else "")
        return ""


@dataclass(frozen=True, slots=True)
class Rule:
    """How one key is converted.

    Attributes:
        fate: The outcome; CONVERTED if there is a ``target`` (the conversion may still report
            SAME).
        reason: An explanation of the outcome, as one sentence without a full stop.
        target: Name of the StreamBus setting.
        convert: Converts Kafka's text to the StreamBus value; raises the errors of `values`.
        rank: If several keys map to one setting, the lowest rank wins, as in Kafka.
        harmless: Whether a value (in lower case) matches StreamBus's behaviour.
    """

    fate: Disposition
    reason: str
    target: str = ""
    convert: Callable[[str], Value] = text
    rank: int = 0
    harmless: Callable[[str], bool] = lambda value: False  # noqa: ARG005 - nothing is harmless


@dataclass(frozen=True, slots=True)
class Table:
    """The conversion rules for all keys of one kind of configuration.

    Attributes:
        kind: ``server``, ``topic``, ``producer`` or ``consumer``.
        rules: Key → its rules, at least one.
        families: Rules by key prefix, in which ``*`` is a wildcard; tried in order.
        targets: The ranges of the settings whose conversion does not check the range itself.
        defaults: Kafka key → Kafka's default, for keys whose StreamBus default behaves noticeably
            differently.
        pairs: Pairs of settings in which the first must not exceed the second.
        withheld: Given a file's Kafka settings, returns the StreamBus settings to omit because they
            would expose a protected listener, each with the reason.
        dependent: Given a file's Kafka settings, returns the rules of the keys whose conversion
            depends on other keys. They replace those in ``rules``.
    """

    kind: str
    rules: Mapping[str, Sequence[Rule]]
    families: Mapping[str, Rule]
    targets: Mapping[str, Target]
    defaults: Mapping[str, str] = field(default_factory=dict)
    pairs: tuple[tuple[str, str], ...] = ()
    withheld: Callable[[Mapping[str, str]], Mapping[str, str]] = lambda values: {}  # noqa: ARG005 - nothing is
    dependent: Callable[[Mapping[str, str]], Mapping[str, Sequence[Rule]]] = lambda _: {}

    def find(self, key: str) -> Sequence[Rule]:
        """Return the rules for a key, by name or by prefix; none if it is unknown."""
        if rules := self.rules.get(key):
            return rules
        return [
            rule for start, rule in self.families.items() if fnmatch.fnmatchcase(key, start + "*")
        ][:1]


Rows = Iterator[tuple[str, Rule]]


def maps_to(
    key: str,
    target: str,
    convert: Callable[[str], Value],
    how: str = "",
    rank: int = 0,
) -> Rows:
    """Define a rule that converts the Kafka ``key`` to the StreamBus setting ``target``."""
    yield key, Rule(Disposition.CONVERTED, how, target, convert, rank)


def not_needed(reason: str, keys: str) -> Rows:
    """State that each of the white-space separated ``keys`` has no use in StreamBus."""
    for key in keys.split():
        yield key, Rule(Disposition.NOT_NEEDED, reason)


def not_supported(
    reason: str, keys: str, harmless: Iterable[str] | Callable[[str], bool] = ()
) -> Rows:
    """Mark ``keys`` as unsupported, except for ``harmless`` values."""
    accepts = harmless if callable(harmless) else frozenset(harmless).__contains__
    for key in keys.split():
        yield key, Rule(Disposition.NOT_SUPPORTED, reason, harmless=accepts)


def table(*groups: Rows) -> dict[str, list[Rule]]:
    """Build the mapping from each Kafka key to its conversion rules.

    Raises:
        ValueError: A key appears twice without converting to two settings: a mistake in the table.
    """
    rules: dict[str, list[Rule]] = {}
    for group in groups:
        for key, rule in group:
            others = rules.setdefault(key, [])
            if others and (not rule.target or rule.target in {other.target for other in others}):
                raise ValueError(f"{key} appears twice in the table")
            others.append(rule)
    return rules
