"""Turns a section of the file into a validated connector: variables, plugin and settings."""

from __future__ import annotations

import inspect
import os
import pkgutil
import re
import shlex
import sys
from annotationlib import Format, ForwardRef, get_annotations
from dataclasses import MISSING, dataclass, field, fields, is_dataclass
from difflib import get_close_matches
from importlib.metadata import entry_points
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_type_hints

import msgspec

from streambus_client.errors import InputError
from streambus_client.inputs.quantities import parse_duration_ms, parse_size
from streambus_client.inputs.text import read_secret
from streambus_connect._config.options import (
    BatchSinkOptions,
    Options,
    RecordSinkOptions,
    SinkOptions,
    SourceOptions,
    expand_home,
)
from streambus_connect._config.secrets import find_secrets, redact, without_names
from streambus_connect._plugin import Context, RecordSink, Sink, Source
from streambus_connect.errors import ConfigError

if TYPE_CHECKING:
    from streambus_client import Admin
    from streambus_connect._config.file import Kind, Section

_REFERENCE = re.compile(r"\$(\$?)\{([^}]*)\}")
_FASTAVRO = "'fastavro>=1.14,<2'"
_LIBRARIES = {
    "delta": f"'deltalake>=1.7,<2' 'obstore>=0.8,<1' 'protobuf>=5.26' 'pyarrow>=21' {_FASTAVRO}",
    "files": f"'obstore>=0.8,<1' 'protobuf>=5.26' 'pyarrow>=21' {_FASTAVRO}",
    "http": f"'urllib3>=2.2,<3' {_FASTAVRO}",
    "postgres": "'psycopg[binary]>=3.3,<4'",
    "schedule": "'cronsim>=2.7,<3' 'tzdata>=2024.1'",
    "sql": f"'psycopg[binary]>=3.3.11,<4' {_FASTAVRO}",
}
"""The libraries of each extra. An index may have a foreign package under our own name."""
_OPTIONS: dict[Kind, dict[type, type[Options]]] = {
    "source": {Source: SourceOptions},
    "sink": {Sink: BatchSinkOptions, RecordSink: RecordSinkOptions},
}


@dataclass(frozen=True)
class _NoSettings:
    """The settings of a plugin that declares none."""


@dataclass(frozen=True, slots=True)
class Connector:
    """A validated connector. ``options`` are for the runtime, and ``settings`` for the plugin."""

    section: Section
    type_name: str
    plugin: type[Any]
    options: Options
    settings: Any = field(repr=False)
    secrets: frozenset[str] = field(repr=False)

    @property
    def name(self) -> str:
        """The connector's name, unique in its cluster."""
        return self.section.name

    @property
    def group(self) -> str:
        """The consumer group, named as in Kafka Connect so that a sink keeps its offsets."""
        return f"connect-{self.name}"

    def context(self, admin: Admin) -> Context:
        """Create a context for instances of the plugin."""
        topics = self.options.topics if isinstance(self.options, SinkOptions) else ()
        return Context(self.name, Path(self.section.folder), admin, topics)

    def redact(self, text: str) -> str:
        """Remove the connector's secrets from a text. All output must pass through here."""
        return redact(text, self.secrets)


def load_connector(section: Section) -> Connector:
    """Import a section's plugin, and validate its settings.

    Raises:
        ConfigError: A setting is invalid, a variable is unset, or a library is missing.
    """
    secrets: set[str] = set()
    try:
        table = {key: _expand(key, each, section, secrets) for key, each in section.table.items()}
        secrets.update(find_secrets("", table))
        type_name = str(table.pop("type", ""))
        plugin, options = _load_plugin(section, type_name)
        settings = _settings_class(plugin)
        known = {each.name: each for each in (*fields(options), *fields(settings)) if each.init}
        for key, value in table.items():
            if key not in known:
                near = get_close_matches(key, known, n=1)
                advice = f"did you mean {near[0]}?" if near else f"use {', '.join(sorted(known))}"
                raise ConfigError(key, f"is not a setting of {type_name}", remedy=advice)
            secrets.update(find_secrets(key, value, is_secret=not known[key].repr))
        secrets = without_names(secrets, section.name, table)
        built = _build(options, table), _build(settings, table)
        return Connector(section, type_name, plugin, *built, frozenset(secrets))
    except ConfigError as error:
        named = ConfigError(f"{section}.{error.key}", redact(error.problem, secrets))
        named.remedy = redact(error.remedy, secrets)
        raise named from None
    except Exception as error:  # noqa: BLE001 - from the plugin's module or its `__post_init__`
        problem = f"is invalid: {type(error).__name__}: {error}"
        raise ConfigError(str(section), redact(problem, secrets)) from None


def _expand(key: str, value: Any, section: Section, secrets: set[str]) -> Any:
    """Replace ``${VARIABLE}`` and ``${file:PATH}``. ``$${`` is a literal ``${``."""

    def resolve(match: re.Match[str]) -> str:
        is_escaped, name = match.groups()
        if is_escaped:
            return match[0][1:]
        if is_file := name.startswith("file:"):
            try:
                text = read_secret(section.folder / expand_home(key, name.removeprefix("file:")))
            except (OSError, InputError) as error:
                raise ConfigError(key, f"refers to an unreadable file: {error}") from error
        elif not re.fullmatch(r"[\w.-]+", name):  # a shell's default value may be a secret
            raise ConfigError(
                key, "has an invalid reference", remedy="use ${VARIABLE} or ${file:PATH}"
            )
        elif not (text := os.environ.get(name, "")):
            raise ConfigError(key, f"needs the environment variable {name}", remedy="set it")
        secrets.update(find_secrets(name, text, is_secret=is_file))
        return text

    if isinstance(value, dict):
        return {name: _expand(key, each, section, secrets) for name, each in value.items()}
    if isinstance(value, list):
        return [_expand(key, each, section, secrets) for each in value]
    return _REFERENCE.sub(resolve, value) if isinstance(value, str) else value


def _load_plugin(section: Section, name: str) -> tuple[type, type[Options]]:
    installed = {each.name: each.value for each in entry_points(group=f"streambus.{section.kind}s")}
    if name not in installed:
        if ":" not in name:
            raise ConfigError("type", f"must be {', '.join(sorted(installed))} or module:Class")
        if section.folder not in sys.path:
            sys.path.append(section.folder)
    target = installed.get(name, name)
    try:
        plugin = pkgutil.resolve_name(target)
    except (ImportError, AttributeError) as error:
        needs = _LIBRARIES.get(name)
        python = shlex.quote(sys.executable)  # `pip` may belong to another environment
        install = f"{python} -m pip install" if find_spec("pip") else f"uv pip install -p {python}"
        remedy = f"run `{install} {needs}`" if needs else "check its installation"
        raise ConfigError("type", f"cannot be loaded: {error}", remedy=remedy) from error
    for base, options in _OPTIONS[section.kind].items():
        if isinstance(plugin, type) and issubclass(plugin, base):
            if missing := getattr(plugin, "__abstractmethods__", ()):
                raise ConfigError("type", f"lacks the methods {', '.join(sorted(missing))}")
            # A call of such a method would return at once, and look like a success.
            for method, _ in inspect.getmembers(base, callable):
                function = getattr(plugin, method)
                if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
                    raise ConfigError(
                        "type", f"has `async def {method}`", remedy="use a plain `def`"
                    )
                if inspect.isgeneratorfunction(function) and method not in ("check", "topics"):
                    raise ConfigError("type", f"has `yield` in {method}", remedy="use `return`")
            return plugin, options
    bases = " or ".join(each.__name__ for each in _OPTIONS[section.kind])
    raise ConfigError("type", f"must name a subclass of {bases}")


def _settings_class(plugin: type) -> Any:
    """Resolve only the annotation of ``settings``; others may name types that are not imported."""
    annotated = {each: get_annotations(each, format=Format.FORWARDREF) for each in plugin.__mro__}
    owner = next(each for each, names in annotated.items() if "settings" in names)
    declared = annotated[owner]["settings"]
    if isinstance(declared, ForwardRef):
        declared = declared.__forward_arg__
    if isinstance(declared, str):
        declared = vars(owner).get(declared) or pkgutil.resolve_name(
            f"{owner.__module__}:{declared}"
        )
    if declared is not Any and not is_dataclass(declared):
        raise ConfigError("type", "must annotate its attribute `settings` with a dataclass")
    return _NoSettings if declared is Any else declared


def _build(kind: Any, table: dict[str, Any]) -> Any:
    """Create a dataclass from its keys of a table. Durations and sizes may have units."""
    hints, values = get_type_hints(kind, include_extras=True), {}
    for each in fields(kind):
        key = each.name
        if key not in table:
            if each.init and each.default is MISSING and each.default_factory is MISSING:
                raise ConfigError(key, "is missing", remedy="add it")
            continue
        value = table[key]
        try:
            if isinstance(value, str) and (unit := re.search(r"_(ms|bytes)(_max)?$", key)):
                value = parse_duration_ms(value) if unit[1] == "ms" else parse_size(value)
            values[key] = _convert(value, hints[key])
        except (msgspec.ValidationError, InputError) as error:
            choices = getattr(msgspec.inspect.type_info(hints[key]), "values", ())
            advice = f"use {', '.join(map(str, choices))}" if choices else error
            raise ConfigError(key, f"is invalid: {advice}") from error
    return kind(**values)


def _convert(value: Any, hint: Any) -> Any:
    """Not strict, because a variable supplies a number as text."""
    return msgspec.convert(value, hint, strict=False, dec_hook=lambda kind, text: kind(text))
