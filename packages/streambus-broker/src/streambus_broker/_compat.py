"""Former names of settings, members and metrics, which programs of earlier releases still use.

The configuration imports this module, so it imports nothing that would slow the broker's start.
"""

from __future__ import annotations

import functools
import inspect
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from prometheus_client.metrics_core import Metric

RENAMED_SETTINGS = {"broker_session_ms": "broker_timeout_ms"}
"""Maps each former setting name to its current name.

Former names work in the configuration file, the environment, flags and `BrokerConfig`.
"""

_Config = TypeVar("_Config", bound=type)


def accept_renamed_settings(config: _Config) -> _Config:
    """Let a settings class take the former names as arguments.

    If both names are passed, the former name takes precedence, because ``dataclasses.replace``
    always passes the current name too.
    """
    build = vars(config)["__init__"]

    @functools.wraps(build)
    def init(self: object, **settings: object) -> None:
        for former in RENAMED_SETTINGS.keys() & settings.keys():
            settings[RENAMED_SETTINGS[former]] = settings.pop(former)
        build(self, **settings)

    signature = inspect.signature(build)
    present = signature.parameters
    aliases = [present[name].replace(name=former) for former, name in RENAMED_SETTINGS.items()]
    vars(init)["__signature__"] = signature.replace(parameters=[*present.values(), *aliases])
    config.__init__ = init  # type: ignore[misc]  # replacing it is the purpose
    return config


class ConfigAliases:
    """Former members of `BrokerConfig`."""

    __slots__ = ()

    @property
    def broker_session_ms(self: Any) -> int:
        """The former name of ``broker_timeout_ms``."""
        return int(self.broker_timeout_ms)

    @property
    def clustered(self: Any) -> bool:
        """Whether other brokers are configured, through the ``voters`` or ``join`` setting."""
        return bool(self.voters or self.join)


class BrokerAliases:
    """Former members of `Broker`."""

    @property
    def directory(self: Any) -> Any:
        """The broker's data directory."""
        return self._directory

    @property
    def apis(self: Any) -> SimpleNamespace:
        """The routes, counters and handlers of requests; see ``api_stats`` and ``handlers``."""
        routes = self.node.server.routes
        return SimpleNamespace(routes=routes, stats=self.api_stats, **self.handlers._asdict())

    def broker_count(self: Any) -> int:
        """Return the number of live brokers in the cluster."""
        return len(self.node.state.live_brokers)

    def more_metrics(self, *, detail: bool = False) -> Iterator[Metric]:
        """Yield a subclass's own metrics for ``/metrics``, or for ``/metrics/detail``."""
        del detail
        return iter(())


def renamed_metrics(families: Iterable[Metric]) -> Iterator[Metric]:
    """Yield a copy of each renamed metric under its former name."""
    from prometheus_client.metrics_core import Metric

    for family in families:
        if family.name.startswith("process_"):
            former = f"streambus_{family.name}"
        elif family.name == "streambus_registered":
            former = "streambus_session"
        else:
            continue
        alias = Metric(former, f"Former name of {family.name}.", family.type)
        alias.samples = [
            sample._replace(name=sample.name.replace(family.name, former, 1))
            for sample in family.samples
        ]
        yield alias
