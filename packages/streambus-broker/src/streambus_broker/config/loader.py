"""Load the broker's configuration. Flags override the environment, which overrides the file.

Below the file come the ``STREAMBUS_FALLBACK_<SETTING>`` variables, with which an image replaces the
built-in defaults. All invalid values are reported together, each with its key, value, source and
remedy.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker._compat import RENAMED_SETTINGS
from streambus_broker.config.addresses import is_wildcard_address, join_address, split_address
from streambus_broker.config.broker import BrokerConfig
from streambus_broker.config.table import parse_settings, settings_of
from streambus_broker.errors import ConfigError, SettingError
from streambus_client.errors import InputError
from streambus_client.inputs.environment import (
    ENVIRONMENT_PREFIX,
    FALLBACK_PREFIX,
    read_environment,
)
from streambus_client.inputs.paths import expand_path, resolve_existing
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

CONFIG_BYTES_MAX = 1024 * 1024


class LoadedConfig(NamedTuple):
    """A valid configuration, and the source of each non-default value.

    Attributes:
        config: The configuration.
        sources: Setting → ``file PATH``, ``environment NAME`` or ``flag --name``.
        warnings: Likely mistakes that do not make the configuration invalid.
    """

    config: BrokerConfig
    sources: dict[str, str]
    warnings: list[str]


class ResolvedSettings(NamedTuple):
    """The settings from all sources, before they are checked against each other.

    Attributes:
        values: Setting → its valid value from the highest source.
        sources: Setting → the source of that value.
        warnings: Likely mistakes.
        problems: An unreadable file, unknown keys and invalid values.
    """

    values: dict[str, int | bool | str]
    sources: dict[str, str]
    warnings: list[str]
    problems: list[SettingError]

    def text(self, key: str) -> str:
        """Return a setting's value, or its default, as a string."""
        return str(self.values.get(key, settings_of(BrokerConfig)[key][1]))


def load_config(
    path: str | None = None,
    environment: Mapping[str, str] | None = None,
    flags: Mapping[str, object] | None = None,
) -> LoadedConfig:
    """Combine file, environment and flags into one valid configuration.

    Args:
        path: A TOML file with settings as top-level keys; None for no file.
        environment: The environment variables; only those named ``STREAMBUS_<SETTING>`` are read.
        flags: Setting → value from the command line; None values are ignored.

    Raises:
        ConfigError: The file cannot be read, a key is unknown or a value wrong.
    """
    values, sources, warnings, problems = resolve_settings(path, environment or {}, flags or {})
    if problems:
        raise ConfigError(problems)
    try:
        config = BrokerConfig(**values)  # type: ignore[arg-type]  # parsed by key
    except ConfigError as exc:
        raise ConfigError([_with_source(problem, sources) for problem in exc.problems]) from exc
    return LoadedConfig(config, sources, warnings)


def resolve_settings(
    path: str | None, environment: Mapping[str, str], flags: Mapping[str, object]
) -> ResolvedSettings:
    """Apply the precedence of the sources; every command finds a broker's settings this way.

    The arguments are those of `load_config`. Problems are returned instead of raised.
    """
    values: dict[str, int | bool | str] = {}
    sources: dict[str, str] = {}
    problems: list[SettingError] = []
    known = settings_of(BrokerConfig)

    def take(found: Mapping[str, object], names: Mapping[str, str]) -> None:
        for key, value in found.items():
            present = RENAMED_SETTINGS.get(key, key)
            if present != key and present in found:
                continue
            good, bad = parse_settings(BrokerConfig, {present: value}, names.get(key, ""))
            problems.extend(bad)
            values.update(good)
            sources.update(dict.fromkeys(good, names.get(key, "")))

    written: dict[str, object] = {}
    try:
        written = {} if path is None else read_config_file(path)
    except ConfigError as exc:
        problems += exc.problems
    fallbacks = {
        key: environment[name]
        for key in known
        if (name := f"{FALLBACK_PREFIX}{key.upper()}") in environment
    }
    take(fallbacks, {key: f"environment {FALLBACK_PREFIX}{key.upper()}" for key in fallbacks})
    take(written, dict.fromkeys(written, f"file {path}"))
    variables, warnings = read_environment(environment, [*known, *RENAMED_SETTINGS])
    take(variables, {key: f"environment {ENVIRONMENT_PREFIX}{key.upper()}" for key in variables})
    given = {key: value for key, value in flags.items() if value is not None}
    take(given, {key: f"flag --{key.replace('_', '-')}" for key in given})
    resolved = ResolvedSettings(values, sources, warnings, problems)
    if (
        "advertise" in fallbacks.keys() - {*written, *variables, *given}
        and sources.get("listen") == f"file {path}"
        and values["listen"] != fallbacks.get("listen")
    ):
        values["advertise"] = _advertise_for(resolved.text("listen"), resolved.text("advertise"))
    # Earlier images ignored the file's data_dir, so the fallback directory may be the one in use.
    former = "" if "data_dir" in variables | given else fallbacks.get("data_dir", "")
    if former and _is_other_in_use(former, resolved.text("data_dir")):
        warnings.append(
            f"data_dir in {path} is ignored, because {former} already holds a broker's data;"
            f" {_remedy_for_ignored(resolved.text('data_dir'))}"
        )
        take({"data_dir": former}, {"data_dir": f"environment {FALLBACK_PREFIX}DATA_DIR"})
    values["security"] = values.get("security") or find_security(resolved.text("data_dir"))
    if former and not values["security"] and (folder := find_security(former)):
        values["security"] = folder
        warnings.append(
            f"the certificates in {folder} are outside the data_dir of {path}; stop the broker,"
            f" and move that folder into {values['data_dir']}"
        )
    return resolved


def _advertise_for(listen: str, fallback: str) -> str:
    """Adapt the fallback's advertised address, which has the fallback's port, to a listener."""
    host, port = split_address(listen)
    is_needed = fallback and is_wildcard_address(host)
    return join_address(split_address(fallback)[0], port) if is_needed else ""


def _remedy_for_ignored(data_dir: str) -> str:
    """Never advise a move into another broker's directory, or into one of this broker's trees."""
    if any(resolve_existing(f"{data_dir}/{name}") for name in ("meta", "processes", "CURRENT")):
        return f"{data_dir} holds data too, so do not merge them; choose with --data-dir"
    return f"stop the broker, and move its contents to {data_dir}"


def _is_other_in_use(fallback_dir: str, data_dir: str) -> bool:
    """Whether leaving the fallback directory would abandon a broker's data."""
    is_used = any(resolve_existing(f"{fallback_dir}/{name}") for name in ("meta", "processes"))
    return is_used and resolve_existing(fallback_dir) != resolve_existing(data_dir)


def find_security(data_dir: str) -> str:
    """Return the certificate folder of a data directory; empty if there is none.

    The folder is returned even if only one of the expected files exists. A broker that has lost the
    other files must not start without authentication.
    """
    folder = f"{expand_path(data_dir)}/security"
    for name in ("broker.crt", "broker.key", "ca.crt", "ca.key"):
        try:
            open(f"{folder}/{name}", "rb").close()
        except FileNotFoundError, NotADirectoryError:
            continue
        except OSError:
            return folder  # the broker then reports the read error and refuses to start
        return folder
    return ""


def read_config_file(path: str) -> dict[str, object]:
    """Read a TOML file of settings.

    Raises:
        ConfigError: The file cannot be read, is larger than 1 MiB or is not TOML.
    """
    from streambus_client.inputs.documents import parse_toml
    from streambus_client.inputs.text import read_text

    source = f"file {path}"
    try:
        return parse_toml(read_text(path, CONFIG_BYTES_MAX), path)
    except OSError as exc:
        problem = f"cannot be read: {exc.strerror or exc}"
        raise ConfigError(
            [SettingError("config", path, problem, "name a readable TOML file", source)]
        ) from exc
    except InputError as exc:
        raise ConfigError(
            [SettingError("config", path, exc.problem, "correct the file", source)]
        ) from exc


def _with_source(problem: SettingError, sources: Mapping[str, str]) -> SettingError:
    source = problem.source or sources.get(problem.key, "default")
    return SettingError(problem.key, problem.value, problem.problem, problem.remedy, source)
