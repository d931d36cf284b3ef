"""Check converted settings as a whole: add what a broker needs, or report it as missing. Pure.

`conversion` looks at one key at a time. Whether a broker starts, and whether clients reach it,
depends on several settings together.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from streambus_migrate.config.conversion import DEFAULT_LINE, Finding
from streambus_migrate.config.rules import Disposition
from streambus_migrate.config.server_keys import MIB, SERVER_TARGETS
from streambus_migrate.config.server_listeners import is_loopback, is_wildcard
from streambus_migrate.config.values import items
from streambus_protocol import BATCH_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from streambus_migrate.config.conversion import Conversion
    from streambus_migrate.config.properties import Section
    from streambus_migrate.config.values import Value

_DEFAULTS = {key: each.default for key, each in SERVER_TARGETS.items() if each.default is not None}
_HTTP_PORT = "9192"
_KAFKA_REQUEST_BYTES_MAX = 100 * MIB
_BATCH_SETTINGS = ("max_message_bytes", "default_max_message_bytes")


def check_requirements(section: Section, conversion: Conversion) -> Conversion:
    """Complete the conversion of a section with the findings that concern it as a whole."""
    findings = [_check_batch_size(finding) for finding in conversion.findings]
    added = []
    if conversion.kind == "server":
        settings = conversion.settings
        added = [*_addresses(settings), *_quorum(section, settings), *_request_size(settings)]
    values = {each.setting: each.value for each in added if each.value is not None}
    return replace(conversion, findings=findings + added, settings=conversion.settings | values)


def _missing(setting: str, reason: str) -> Finding:
    return Finding(DEFAULT_LINE, setting, Disposition.MISSING, reason, "")


def _derived(setting: str, value: Value, reason: str) -> Finding:
    return Finding(DEFAULT_LINE, setting, Disposition.CONVERTED, reason, "", setting, value)


def _port(address: str) -> str:
    return address.rpartition(":")[2]


def _named(settings: Mapping[str, Value], key: str) -> dict[str, str]:
    return dict(each.split("://", 1) for each in items(str(settings.get(key, ""))))


def _addresses(settings: Mapping[str, Value]) -> Iterator[Finding]:
    listen = str(settings.get("listen", _DEFAULTS["listen"]))
    advertise = str(settings.get("advertise", listen))
    if "listen" not in settings and not (
        is_loopback(advertise) and _port(advertise) == _port(listen)
    ):
        yield _missing("listen", f"the broker would advertise {advertise}, but listen on {listen}")
    if is_wildcard(advertise):
        yield _missing("advertise", "set it to the HOST:PORT at which clients reach this broker")
    named, advertised = _named(settings, "listeners"), _named(settings, "advertised_listeners")
    for name, address in (named | advertised).items():
        if name not in named:
            yield _missing("listeners", f"{name} is advertised: add {name}://HOST:PORT")
        elif is_wildcard(address):
            reason = f"add {name}://HOST:PORT, where that listener's clients reach this broker"
            yield _missing("advertised_listeners", reason)
    bound = [listen, *named.values()]
    if exposed := ", ".join(each for each in bound if not is_loopback(each)):
        yield _missing(
            "security",
            f"other machines can reach {exposed}: create certificates with `streambus security"
            " init`, or accept the risk with insecure = true",
        )
    if _HTTP_PORT in map(_port, bound):
        yield _missing(
            "http", f"choose another address: a listener uses its default port {_HTTP_PORT}"
        )


def _quorum(section: Section, converted: Mapping[str, Value]) -> Iterator[Finding]:
    """A broker without ``voters`` forms its own cluster, and only if its node id is 1."""
    settings = {**_DEFAULTS, **converted}
    given = {entry.key: entry.value.strip() for entry in section.entries if not entry.unset}
    controllers = items(
        given.get("controller.quorum.voters")
        or given.get("controller.quorum.bootstrap.servers", "")
    )
    roles = set(items(given.get("process.roles", "")))
    replicas = max(
        int(settings["default_replication_factor"]), int(settings["default_min_insync_replicas"])
    )
    node_id, address = settings["node_id"], str(settings["advertise"] or settings["listen"])
    has_peers = max(section.brokers or 0, len(controllers), replicas) > 1 or len(roles) == 1
    is_alone = section.brokers == 1 or (len(controllers) == 1 and "controller" in roles)
    remedy = "list the brokers as ID@HOST:PORT,… and give each its node_id, or set join"
    if has_peers:
        yield _missing("voters", f"these settings belong to a cluster of several nodes: {remedy}")
    elif section.brokers == 0:
        yield _missing("voters", f"the file does not say how many brokers there are: {remedy}")
    elif node_id == 1:
        return
    elif is_alone and not is_wildcard(address) and _port(address) != "0":
        yield _derived("voters", f"{node_id}@{address}", "this broker forms a cluster by itself")
    else:
        yield _missing("voters", f"only node_id = 1 forms a cluster by itself: {remedy}")


def _request_size(settings: Mapping[str, Value]) -> Iterator[Finding]:
    batch_bytes = int(settings.get("default_max_message_bytes", 0))
    if "request_bytes_max" not in settings and batch_bytes >= int(_DEFAULTS["request_bytes_max"]):
        reason = "Kafka's default; StreamBus's would refuse the largest batches"
        yield _derived("request_bytes_max", _KAFKA_REQUEST_BYTES_MAX, reason)


def _check_batch_size(finding: Finding) -> Finding:
    """Keep a size that is too large: without the setting, the limit would fall to 1 MiB."""
    size_bytes = int(finding.value or 0) if finding.setting in _BATCH_SETTINGS else 0
    if size_bytes > BATCH_BYTES_MAX:
        reason = f"the broker accepts the setting, but no batch over {BATCH_BYTES_MAX // MIB} MiB"
        return replace(finding, fate=Disposition.NOT_SUPPORTED, reason=reason)
    if size_bytes >= int(_DEFAULTS["request_bytes_max"]):
        reason = "native clients also need a larger request_bytes_max on the brokers"
        return replace(finding, reason=reason)
    return finding
