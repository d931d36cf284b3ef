"""One connector's conversion in progress: its keys, their outcomes, and the new settings. Pure.

Rules:

- Every key gets an outcome. A default that differs from ours is converted like a written key.
- A *refusal* leaves the connector on Kafka Connect. Unknown keys are refused, because they may
  mask or filter. A *difference* is reported, and the connector is still converted.
- Secrets and config providers become variables. Only values that a rule has read are shown.
"""

from __future__ import annotations

import re
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any, NamedTuple

from streambus_migrate.config.conversion import Finding, printable
from streambus_migrate.config.rules import Disposition
from streambus_migrate.config.security_keys import is_secret
from streambus_migrate.config.values import InvalidValueError, NoCounterpartError, boolean

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from streambus_migrate.config.properties import Entry
    from streambus_migrate.config.rules import Rule

JSON_CONVERTER = "org.apache.kafka.connect.json.JsonConverter"
_REFERENCE = re.compile(r"\$\{[^}]*\}|\{\{.*?\}\}")
_VARIABLE = re.compile(r"\$\{(?:env:)?([A-Za-z_]\w*)\}", re.ASCII)
_KEY = re.compile(r"[a-z]{1,24}|[\w-]{1,40}(\.[\w$-]{1,60}){1,12}", re.ASCII)


class Connector(NamedTuple):
    """A connector of Kafka Connect. The last two fields are read only for ``--positions``.

    Attributes:
        origin: Its file, or its worker's address.
        name: Its name; empty if the file has none.
        entries: Its configuration.
        offsets: Pairs of a partition and its offset, if the connector is stopped.
        is_running: Whether its offsets may still change.
    """

    origin: str
    name: str
    entries: tuple[Entry, ...]
    offsets: list[tuple[dict[str, Any], dict[str, Any]]] | None = None
    is_running: bool = False


class Draft:
    """Collects the result for one connector.

    Attributes:
        connector: The input.
        name: The name in StreamBus.
        kind: ``source`` or ``sink``; ``connector`` if the class is not supported.
        values: The configuration in effect, including what the worker supplies.
        settings: The connector's table in the new file.
        variables: What the user must put into each environment variable.
        findings: The outcomes so far.
        notes: The findings about defaults that differ, but lose nothing.
        refusals: The findings that leave the connector on Kafka Connect.
    """

    def __init__(self, connector: Connector, name: str, variable_prefix: str) -> None:
        self.connector, self.name, self.kind = connector, name, "connector"
        self.values: dict[str, str] = {}
        self.settings: dict[str, Any] = {}
        self.variables: dict[str, str] = {}
        self.findings: list[Finding] = []
        self.notes: list[Finding] = []
        self.refusals: list[Finding] = []
        self._prefix = variable_prefix
        self._lines: dict[str, int] = {}
        self._shown: dict[str, str | None] = {}
        self._reported: set[str] = set()
        for entry in connector.entries:
            self.discard(entry.key, f"line {entry.line} sets it again")
            # The YAML parser does not join the surrogate pairs of JSON's escapes.
            value = entry.value.encode("utf-16", "surrogatepass").decode("utf-16", "surrogatepass")
            self.values[entry.key], self._lines[entry.key] = value.strip(), entry.line

    def report(self, key: str, fate: Disposition, reason: str, setting: str = "") -> None:
        """Record an outcome."""
        self._reported.add(key)
        name = re.sub(r"(\.with\.salt)\..*", r"\1.SALT", key)
        name = name if _KEY.fullmatch(name) else f"({len(key)} characters that are not a key)"
        given = self._shown.get(key, None if key in self.values else "")
        line, value = self._lines.get(key, 0), self.settings.get(setting)
        self.findings.append(Finding(line, name, fate, printable(reason), given, setting, value))

    def discard(self, key: str, reason: str) -> None:
        """Remove a key that has no effect."""
        if key in self.values:
            self.report(key, Disposition.OVERRIDDEN, reason)
            del self.values[key]
            self._reported.remove(key)
            self._lines.pop(key, None)

    def differ(self, key: str, reason: str) -> None:
        """Report a difference that does not prevent the conversion."""
        self.report(key, Disposition.NOT_SUPPORTED, reason)

    def note(self, key: str, reason: str) -> None:
        """Report that more of the data arrives. It is a difference only if the key was written."""
        if key in self.values:
            self.differ(key, reason)
        else:
            self.report(key, Disposition.CONVERTED, reason)
            self.notes.append(self.findings[-1])

    def refuse(self, key: str, reason: str, fate: Disposition = Disposition.NOT_SUPPORTED) -> None:
        """Leave the connector on Kafka Connect."""
        self.report(key, fate, reason)
        self.refusals.append(self.findings[-1])

    def put(self, key: str, setting: str, value: Any, reason: str = "") -> None:
        """Write a setting that results from a key, or from its default."""
        if value is not None:
            self.settings[setting] = value
            reason = reason or ("" if key in self.values else "Kafka Connect's default")
            self.report(key, Disposition.CONVERTED, reason, setting)

    def first(self, *keys: str) -> str:
        """The first of a key's present and former names that is set."""
        return next(filter(self.values.get, keys), keys[0])

    def require(self, *keys: str) -> None:
        """Refuse the connector unless these keys have values."""
        for key in keys:
            if not self.values.get(key):
                self.refuse(key, "the connector needs it", Disposition.MISSING)

    def raw(self, key: str, default: str = "") -> str:
        """Read a value as it is written."""
        value = self.values.get(key, default)
        self._shown[key] = None if is_secret(key, value) else printable(value)[:200]
        return value

    def take(self, key: str, default: str = "", convert: Callable[[str], Any] = str) -> Any:
        """Read and convert a value; None if it is empty or refused."""
        value = self.raw(key, default) or default
        try:
            if _REFERENCE.search(value):
                raise NoCounterpartError("it is a reference; give its value with --set")
            return convert(value) if value else None
        except InvalidValueError as error:
            self.refuse(key, f"the value {error}", Disposition.INVALID)
        except NoCounterpartError as error:
            self.refuse(key, str(error))
        return None

    def flag(self, key: str, default: str = "false") -> bool:
        """Read a boolean."""
        return bool(self.take(key, default, boolean))

    def text(self, key: str, default: str = "") -> str:
        """Read a value that is passed on, and replace its references by variables."""

        def variable(reference: re.Match[str]) -> str:
            if found := _VARIABLE.fullmatch(reference[0]):
                self.variables[found[1]] = "its value on the worker"
                return f"${{{found[1]}}}"
            if reference[0] == reference.string:
                return self.secret(key)
            column = reference.start() + 1
            return self.secret(f"{key}.{column}", f"the reference at column {column} of {key}")

        return _REFERENCE.sub(variable, self.raw(key, default))

    def secret(self, key: str, content: str = "") -> str:
        """Return a reference to a new variable, which holds a key's value or other content."""
        if not content and _VARIABLE.fullmatch(self.values.get(key, "")):
            return self.text(key)
        self._shown[key] = None
        name = re.sub(r"[^A-Z0-9]", "_", f"{self._prefix}_{key}".upper())
        self.variables[name] = content or f"the value of {key}"
        return f"${{{name}}}"

    def apply(self, rules: Mapping[str, Sequence[Rule]], defaults: Mapping[str, str] = {}) -> None:
        """Apply the first matching rule to each unread key. A rule's key may contain ``*``."""
        for key, value in {**defaults, **self.values}.items():
            rule = next((it[0] for name, it in rules.items() if fnmatchcase(key, name)), None)
            if rule is None or key in self._shown or key in self._reported:
                continue
            if rule.target:
                result = self.take(key, defaults.get(key, ""), rule.convert)
                self.put(key, rule.target, result, rule.reason)
            elif rule.fate is Disposition.NOT_NEEDED:
                if re.fullmatch(r"-?\d+|true|false", value):
                    self.raw(key)
                self.report(key, rule.fate, rule.reason)
            elif rule.harmless(value.lower()):
                self.raw(key)
                self.report(key, Disposition.NOT_NEEDED, "this value needs no setting")
            else:
                self.refuse(key, rule.reason)

    def finish(self) -> None:
        """Give the remaining keys their outcomes."""
        for key in [each for each in self.values if each not in self._reported]:
            if key in self._shown:
                self.report(key, Disposition.CONVERTED, "")
            elif self.kind == "connector":
                self.differ(key, "it belongs to the connector's class")
            else:
                reason = "unknown key; if it has no effect on the data, remove it with --set KEY="
                self.refuse(key, reason, Disposition.UNKNOWN)
        self.findings.sort(key=lambda finding: (not finding.line, finding.line, finding.key))


def choice(same: str = "", /, **others: Any) -> Callable[[str], Any]:
    """A conversion of words: those in ``same`` stay, and the ``others`` are replaced."""
    words = {word: word for word in same.split()} | others

    def convert(value: str) -> Any:
        for word, result in words.items():
            if word.lower() == value.lower():
                return result
        raise NoCounterpartError(f"the supported values are {', '.join(words)}")

    return convert
