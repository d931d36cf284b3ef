"""The options, with the same names and defaults for the command and for the chart."""

from __future__ import annotations

from typing import Any

from streambus_broker._version import __version__
from streambus_broker.errors import BrokerError
from streambus_protocol import NamedTuple


class UnknownValueError(BrokerError):
    """A value's name is unknown; the message lists the known names."""


class Choice(NamedTuple):
    """One value: its default, and what it is for."""

    default: Any
    meaning: str


CHOICES: dict[str, Choice] = {
    "image": Choice(
        f"streambus:{__version__}", "Built by `podman build -t IMAGE -f deploy/Containerfile .`"
    ),
    "imagePullPolicy": Choice("IfNotPresent", "When a node pulls the image."),
    "imagePullSecrets": Choice([], "Credentials for the image's registry: [{name: SECRET}]."),
    "replicas": Choice(3, "Number of brokers, at least `voters`. To lower it, remove some first."),
    "voters": Choice(3, "Number of brokers that found the cluster. Never change it afterwards."),
    "settings": Choice("", "Settings of the brokers, as lines of TOML."),
    "securitySecret": Choice(
        "", "Secret with ca.crt and ca.key. Without it there is no encryption and no login."
    ),
    "envFrom": Choice([], "Sources of environment variables, such as credentials for a backup."),
    "filesSecret": Choice("", "Secret that is mounted at /etc/streambus/files, for backup keys."),
    "serviceAccount": Choice("default", "Service account of the pods, for a workload identity."),
    "storage": Choice("20Gi", "Size of each broker's volume."),
    "storageClass": Choice(None, "Storage class of the volumes; null for the default class."),
    "resources": Choice(
        {"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"memory": "2Gi"}},
        "Processor time and memory of each broker.",
    ),
    "nodeSelector": Choice({}, "Nodes that brokers may run on."),
    "affinity": Choice({}, "Affinity of the pods, for example to forbid two brokers on one node."),
    "tolerations": Choice([], "Taints that the brokers tolerate."),
    "podAnnotations": Choice({}, "Annotations of the brokers' pods."),
    "clients": Choice([], "NetworkPolicy peers that may reach the brokers; [] for everybody."),
    "monitors": Choice([], "NetworkPolicy peers that may read metrics; [] for everybody."),
    "serviceMonitor": Choice(
        False, "Have the Prometheus operator scrape them. Needs its custom resources."
    ),
}  # fmt: skip


def defaults() -> dict[str, Any]:
    """The default of every value."""
    return {name: choice.default for name, choice in CHOICES.items()}


def chosen(given: dict[str, Any]) -> dict[str, Any]:
    """Merge the given values over the defaults; maps merge key by key, as in Helm.

    Raises:
        UnknownValueError: One of them does not exist.
    """
    for name in given:
        if name not in CHOICES:
            known = ", ".join(CHOICES)
            raise UnknownValueError(f"there is no value {name!r}; there are {known}")
    return _merged(defaults(), given)


def _merged(below: dict[str, Any], above: dict[str, Any]) -> dict[str, Any]:
    merged = dict(below)
    for name, value in above.items():
        old = merged.get(name)
        both = isinstance(old, dict) and isinstance(value, dict)
        merged[name] = _merged(old, value) if both else value  # type: ignore[arg-type]  # both are
    return merged
