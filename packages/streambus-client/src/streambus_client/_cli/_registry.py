"""The table of subcommands: those built in, and those that other distributions register."""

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
    "group": (
        "streambus_client._cli.commands.group:app",
        "List, describe, reset and delete consumer groups.",
    ),
    "transaction": (
        "streambus_client._cli.commands.transaction:app",
        "List, describe and abort transactions.",
    ),
    "schema": (
        "streambus_client._cli.commands.schema:app",
        "Register schemas of records, check new ones, and show them.",
    ),
    "cluster": (
        "streambus_client._cli.commands.cluster:app",
        "Show the cluster, check its health, and operate it.",
    ),
    "link": (
        "streambus_client._cli.commands.link:app",
        "Keep copies of another cluster's topics, and fail over to them.",
    ),
    "top": ("streambus_client._cli.commands.top:top", "Watch brokers, topics and groups."),
    "diagnose": (
        "streambus_client._cli.commands.diagnose:diagnose",
        "Pack logs, settings and metrics for a support request.",
    ),
    "grant": (
        "streambus_client._cli.commands.grant:grant",
        "Grant rights to users, or list the grants.",
    ),
    "role": ("streambus_client._cli.commands.grant:role", "Put grants together under one name."),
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

KNOWN_ELSEWHERE = {
    "serve": "Run a broker. (streambus-broker)",
    "backup": "Back up the cluster continuously, and verify backups. (streambus-broker)",
    "recover": "Rebuild a cluster that has lost its majority. (streambus-broker)",
    "restore": "Bring a cluster or topics back to a moment. (streambus-broker)",
    "security": "Manage TLS certificates. (streambus-broker)",
    "kubernetes": "Run a cluster in Kubernetes. (streambus-broker)",
    "demo": "See a broker lose nothing, kill -9 included. (streambus-broker)",
    "migrate": "Move from Apache Kafka. (streambus-migrate)",
    "storage": "Look into a data directory. (streambus-storage)",
}
"""Help texts for sub-commands of other distributions, so that help need not import them."""


def elsewhere() -> dict[str, str]:
    """The sub-commands that other distributions add: name to ``module:object``."""
    from importlib.metadata import entry_points

    return {entry.name: entry.value for entry in entry_points(group=GROUP)}
