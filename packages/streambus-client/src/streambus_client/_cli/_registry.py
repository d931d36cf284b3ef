"""The table of subcommands: those built in, and those that other distributions register."""

import contextlib
import os
import sys
from importlib.machinery import PathFinder

GROUP = "streambus.commands"
BROKERS_VARIABLE = "STREAMBUS_BROKERS"
PLAIN = "run_arguments"

BUILT_IN = {
    "topic": (
        "streambus_client._cli.commands.topic:app",
        "Create, list, describe, alter, empty and delete topics.",
    ),
    "produce": (
        "streambus_client._cli.commands.produce:produce",
        "Send lines, files, CSV rows or JSON objects.",
    ),
    "consume": (
        "streambus_client._cli.commands.consume:consume",
        "Print records as lines or JSON objects.",
    ),
    "get": ("streambus_client._cli.commands.get:get", "Print the latest value of a key."),
    "group": (
        "streambus_client._cli.commands.group:app",
        "Manage consumer groups and queues.",
    ),
    "worker": (
        "streambus_client._cli.commands.worker:worker",
        "Run a handler for a queue or consumer group, in several processes.",
    ),
    "transaction": (
        "streambus_client._cli.commands.transaction:app",
        "List, describe and abort transactions.",
    ),
    "schema": (
        "streambus_client._cli.commands.schema:app",
        "Register, check and show record schemas.",
    ),
    "cluster": (
        "streambus_client._cli.commands.cluster:app",
        "Show the cluster, check its health, and operate it.",
    ),
    "link": (
        "streambus_client._cli.commands.link:app",
        "Mirror another cluster's topics, and fail over to them.",
    ),
    "top": ("streambus_client._cli.commands.top:top", "Watch brokers, topics and groups."),
    "diagnose": (
        "streambus_client._cli.commands.diagnose:diagnose",
        "Pack logs, settings and metrics for a support request.",
    ),
    "grant": (
        "streambus_client._cli.commands.grant:grant",
        "Grant permissions (ACLs) to users, or list the grants.",
    ),
    "role": ("streambus_client._cli.commands.grant:role", "Manage roles: named sets of grants."),
    "quota": ("streambus_client._cli.commands.grant:quota", "Set users' quotas on each broker."),
    "audit": ("streambus_client._cli.commands.audit:app", "Read and verify the audit log."),
    "user": ("streambus_client._cli.commands.user:app", "Manage users and their passwords."),
    "bench": ("streambus_client._cli.commands.bench:bench", "Measure a running cluster."),
    "completion": (
        "streambus_client._cli.commands.completion:completion",
        "Set up tab completion of commands, options and topics.",
    ),
}
"""Sub-commands of this distribution: the location and help text of each."""

PLUGIN_HELP = {
    "serve": "Run a broker. (streambus-broker)",
    "backup": "Back up the cluster continuously, and verify backups. (streambus-broker)",
    "tier": "Keep old records in a folder or an object store. (streambus-broker)",
    "recover": "Rebuild a cluster that has lost its majority. (streambus-broker)",
    "restore": "Restore a cluster or topics to a point in time. (streambus-broker)",
    "security": "Manage TLS certificates. (streambus-broker)",
    "kubernetes": "Run a cluster in Kubernetes. (streambus-broker)",
    "demo": "Show that a broker loses no data, even on kill -9. (streambus-broker)",
    "connect": "Run connectors to databases, files and webhooks. (streambus-connect)",
    "migrate": "Migrate from Apache Kafka. (streambus-migrate)",
    "storage": "Inspect a data directory. (streambus-storage)",
}
"""Help texts for subcommands of other distributions, so that help need not import them."""

SECTIONS = {
    "First steps": ("serve", "topic", "produce", "consume", "demo"),
    "Applications": ("get", "group", "worker", "connect", "schema", "transaction"),
    "Operations": ("cluster", "top", "diagnose", "tier", "kubernetes"),
    "Backup and recovery": ("backup", "restore", "link", "recover"),
    "Security": ("security", "user", "grant", "role", "quota", "audit"),
    "Tools": ("migrate", "bench", "storage", "completion"),
}
"""The order of ``streambus --help``. Commands of third parties follow under "Plugins"."""


def find_plugin_commands() -> dict[str, str]:
    """The subcommands that other distributions add: name to ``module:object``.

    Importing `importlib.metadata` takes longer than all the rest of ``streambus --help``. So it
    is used only if a distribution may be somewhere other than in a folder of ``sys.path``.
    """
    if _has_only_folders():
        return _read_installed_commands("")
    from importlib.metadata import entry_points

    return {entry.name: entry.value for entry in entry_points(group=GROUP)}


def find_plugin_command(name: str) -> str | None:
    """The ``module:object`` of another distribution's subcommand; None if it is not installed."""
    return _read_streambus_commands().get(name) or find_plugin_commands().get(name)


def _has_only_folders() -> bool:
    """Whether no archive, egg or custom finder can provide a distribution."""
    finders = [each for each in sys.meta_path if hasattr(each, "find_distributions")]
    has_archive = any(os.path.isfile(each) or str(each).endswith(".egg") for each in sys.path)
    return finders == [PathFinder] and not has_archive


def _read_streambus_commands() -> dict[str, str]:
    """Read the entry points of StreamBus's own distributions, which is quicker than reading all."""
    return _read_installed_commands(("streambus_", "streambus-"))


def _read_installed_commands(prefixes: str | tuple[str, ...]) -> dict[str, str]:
    """Read the entry points of the distributions whose metadata folders have one of the prefixes.

    A distribution hides those of the same name that come later in ``sys.path``.
    """
    found: dict[str, str] = {}
    seen: set[str] = set()
    for folder in sys.path:
        with contextlib.suppress(OSError):
            for name in os.listdir(folder or "."):
                if not (name.startswith(prefixes) and name.endswith((".dist-info", ".egg-info"))):
                    continue
                stem = name.rpartition(".")[0]
                distribution = stem.partition("-")[0].replace(".", "_").lower()
                if distribution not in seen:
                    seen.add(distribution)
                    found |= _read_commands(os.path.join(folder, name, "entry_points.txt"))
    return found


def _read_commands(path: str) -> dict[str, str]:
    try:
        with open(path, encoding="utf-8") as file:
            text = file.read()
    except OSError, UnicodeError:
        return {}
    found: dict[str, str] = {}
    section = ""
    for line in map(str.strip, text.splitlines() if GROUP in text else ()):
        if line.startswith("["):
            section = line.strip("[]")
        elif section == GROUP and "=" in line and not line.startswith("#"):
            name, _, target = line.partition("=")
            found[name.strip()] = target.strip()
    return found
