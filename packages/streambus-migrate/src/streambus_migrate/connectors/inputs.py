"""Read connectors from files, or from a worker's REST API (KIP-875: stop and export offsets)."""

from __future__ import annotations

import json
from codecs import BOM_UTF8
from contextlib import closing
from typing import TYPE_CHECKING

from streambus_migrate.config import properties
from streambus_migrate.config.formats import Format, detect_format
from streambus_migrate.config.kubernetes import STRIMZI, find_resources
from streambus_migrate.config.properties import Entry
from streambus_migrate.config.sources import YAML_BYTES_MAX, decode
from streambus_migrate.config.yaml_file import YamlFile, line_of, text_of
from streambus_migrate.connectors.draft import JSON_CONVERTER, Connector
from streambus_migrate.errors import NotPropertiesError, RegistryError, WorkerError
from streambus_migrate.schemas.registry import Registry

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

_SUPPORTED = "pass properties, the JSON of Kafka Connect's REST API, or Strimzi resources"


def read_file(path: str, warn: Callable[[str], None]) -> list[Connector]:
    """Read a file's connectors; raise `NotPropertiesError` if it has none."""
    found = []
    for name, entries in _configurations(path):
        values = {each.key: each.value.strip() for each in entries}
        if "connector.class" in values:
            found.append(Connector(path, name or values.get("name", ""), entries))
        else:
            warn(f"{path}: skipped {name or 'a document'}, which has no connector.class")
    if not found:
        raise NotPropertiesError(path, f"has no connector; {_SUPPORTED}")
    return found


def read_worker_file(path: str) -> dict[str, str]:
    """Read a worker's properties, or a Strimzi KafkaConnect resource."""
    found = [{it.key: it.value.strip() for it in entries} for _, entries in _configurations(path)]
    workers = [
        each for each in found if "value.converter" in each and "connector.class" not in each
    ]
    if len(workers) != 1:
        raise NotPropertiesError(path, "must describe one worker, with its value.converter")
    return workers[0]


def _configurations(path: str) -> Iterator[tuple[str, tuple[Entry, ...]]]:
    content = properties.read_bytes(path, YAML_BYTES_MAX).removeprefix(BOM_UTF8)
    if (found := detect_format(path, content)) is Format.PROPERTIES:
        yield from (("", each.entries) for each in properties.parse(path, content))
    elif found is Format.YAML:
        try:
            yield from _documents(YamlFile(path, decode(path, content)))
        except RecursionError:
            raise NotPropertiesError(path, "is nested too deeply") from None
    else:
        raise NotPropertiesError(path, f"is {found}; {_SUPPORTED}")


def _documents(file: YamlFile) -> Iterator[tuple[str, tuple[Entry, ...]]]:
    for resource in find_resources(file, file.documents):
        fields, spec = file.mapping(resource.node), file.mapping(resource.node, "spec")
        if (resource.group, resource.kind) == (STRIMZI, "KafkaConnector"):
            keys = {"class": "connector.class", "tasksMax": "tasks.max"}
            own = [Entry(line_of(v), keys[k], text_of(v)) for k, v in spec.items() if k in keys]
            yield resource.name, (*file.settings(spec.get("config")), *own)
        elif (resource.group, resource.kind) == (STRIMZI, "KafkaConnect"):
            defaults = [Entry(0, f"{part}.converter", JSON_CONVERTER) for part in ("key", "value")]
            yield resource.title, (*defaults, *file.settings(spec.get("config")))
        elif fields.keys() & {"connector.class", "value.converter"}:
            yield "", file.settings(resource.node)
        else:  # one connector, or the response to /connectors?expand=info
            infos = [info for each in fields.values() if (info := file.mapping(each, "info"))]
            for info in infos or [fields]:
                yield text_of(info.get("name")) or resource.title, file.settings(info.get("config"))


def read_worker(url: str, names: Sequence[str], *, positions: bool) -> list[Connector]:
    """Read the named connectors of a worker, or all. Only GET requests are sent.

    Raises:
        WorkerError: The worker does not respond, or refuses a request.
    """
    try:
        # The registry's REST API has the same logins, errors and retries.
        with closing(Registry(url.strip().rstrip("/").removesuffix("/connectors"))) as api:
            wanted = sorted(it for it in api.get_list("connectors") if not names or it in names)
            return [_fetch(api, name, positions=positions) for name in wanted]
    except RegistryError as error:
        problem = error.problem.replace("schema registry", "worker")
        raise WorkerError(error.name, problem, error.exit_code) from None
    except LookupError, TypeError, AttributeError, ValueError:
        raise WorkerError(api.name, "does not respond as a worker", 1) from None


def _fetch(api: Registry, name: str, *, positions: bool) -> Connector:
    entries = tuple(
        Entry(0, key, value if isinstance(value, str) else json.dumps(value))
        for key, value in sorted(api.get("connectors", name, "config").items())
        if value is not None
    )
    if not positions:
        return Connector(api.name, name, entries)
    status = api.get("connectors", name, "status")
    if status["connector"]["state"] != "STOPPED" or status["tasks"]:
        return Connector(api.name, name, entries, is_running=True)
    stored = api.get("connectors", name, "offsets")["offsets"]
    offsets = [(dict(it["partition"] or {}), dict(it["offset"])) for it in stored if it["offset"]]
    return Connector(api.name, name, entries, offsets)
