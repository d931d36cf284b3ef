"""Convert connectors: choose by class, and handle the keys that Kafka Connect reads. Pure."""

from __future__ import annotations

import re
import shlex
import zlib
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING

from streambus_migrate.config.conversion import convert
from streambus_migrate.config.properties import Entry, Section
from streambus_migrate.config.rules import Disposition, maps_to, not_needed, not_supported, table
from streambus_migrate.config.topic_keys import TOPIC
from streambus_migrate.config.values import integer, items
from streambus_migrate.connectors import patterns, sinks, sources
from streambus_migrate.connectors.draft import Connector, Draft, choice

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_FILE = "org.apache.kafka.connect.file."
_CLASSES = {
    "io.debezium.connector.postgresql.PostgresConnector": ("source", "postgres", sources.debezium),
    _FILE + "FileStreamSourceConnector": ("source", "tail", sources.file_source),
    _FILE + "FileStreamSinkConnector": ("sink", "files", sinks.file_sink),
    "io.confluent.connect.jdbc.JdbcSinkConnector": ("sink", "sql", sinks.jdbc),
    "io.debezium.connector.jdbc.JdbcSinkConnector": ("sink", "sql", sinks.jdbc),
    "io.confluent.connect.s3.S3SinkConnector": ("sink", "files", sinks.s3),
    "io.confluent.connect.http.HttpSinkConnector": ("sink", "http", sinks.http),
    "io.aiven.kafka.connect.http.HttpSinkConnector": ("sink", "http", sinks.http),
}
_TASKS_MAX = 64
_SOURCE = table(
    maps_to(
        "producer.override.compression.type", "compression", choice("none gzip snappy lz4 zstd")
    ),
    not_supported("keys are hashed with murmur2", "producer.override.partitioner.class", [""]),
    not_supported("keys are always hashed", "producer.override.partitioner.ignore.keys", ["false"]),
    not_supported("a transaction holds one batch", "transaction.boundary", ["poll", "interval"]),
    not_supported(
        "headers are plain text",
        "header.converter",
        lambda name: name.endswith(("simpleheaderconverter", "stringconverter")),
    ),
    not_needed("a source has one task, and creates its topics", "tasks.max topic.creation.enable"),
    not_needed("it is always exactly once", "exactly.once.* offsets.storage.* transaction.bound*"),
)
_SHARED = table(
    not_supported("an interceptor may change records", "*.interceptor.classes", [""]),
    not_supported("one file runs against one cluster", "*.override.bootstrap.servers"),
    not_supported("text is UTF-8", "*.converter.*encoding", ["utf8", "utf-8"]),
    not_supported("the registry's rules may change or encrypt fields", "*.converter.rule.*"),
    not_needed(
        "it does not affect the new connector", "key.converter* value.converter.* header.c*"
    ),
    not_needed("Kafka Connect ignores it in a connector", "task.class schemas.enable"),
    not_needed("outages are retried without limit", "errors.* max.retries retry.backoff.ms"),
    not_needed("only a transform that names a predicate uses it", "predicates predicates.*"),
    not_needed(
        "`streambus connect` configures its own clients and batches",
        """producer.* consumer.* admin.* batch.size offset.flush.* config.action.reload
        tasks.max.enforce confluent.topic.* confluent.license internal.*.converter*""",
    ),
)


def convert_all(
    connectors: Sequence[Connector], worker: Mapping[str, str], changes: Mapping[str, str]
) -> list[Draft]:
    """Convert connectors, given their worker's properties and the user's changes to their keys."""
    drafts, prefixes = [], set()
    originals = [changes.get("name") or each.name for each in connectors]
    taken: set[str] = set()
    for connector, original in zip(connectors, originals, strict=True):
        given = original or Path(connector.origin).stem  # equal names would share a position
        name = re.sub(r"[^A-Za-z0-9._-]+", "-", given).lstrip("._-")[:190] or "connector"
        if not given.isascii():
            name += f"-{zlib.crc32(ascii(given).encode()):08x}"
        while name in taken or (name != original and name in originals):
            name += "-2"
        prefix = re.sub(r"\W|^(?=\d)", "_", name).upper()
        while prefix in prefixes:
            prefix += "_2"
        taken.add(name)
        prefixes.add(prefix)
        drafts.append(draft := Draft(connector._replace(name=original), name, prefix))
        for key, value in changes.items():
            draft.discard(key, "--set replaces it" if value else "--set removes it")
        draft.values |= {key: value for key, value in changes.items() if value}
        _convert(draft, worker)
        draft.finish()
    return drafts


def _convert(draft: Draft, worker: Mapping[str, str]) -> None:
    draft.raw("name")
    name = draft.raw("connector.class")
    endings = (f".{name}", f".{name}Connector")  # Kafka Connect accepts these aliases
    found = next((it for known, it in _CLASSES.items() if f".{known}".endswith(endings)), None)
    if found is None:
        draft.refuse("connector.class", "StreamBus has no such connector")
        return
    for key, value in list(draft.values.items()):
        if re.search("[\0\ud800-\udfff]", value):
            draft.refuse(key, "it has a NUL or a lone surrogate", Disposition.INVALID)
            del draft.values[key]
    draft.kind, type_name, convert_class = found
    draft.put("connector.class", "type", type_name)
    if draft.connector.is_running:
        draft.refuse("offsets", "the connector is not stopped; PUT /connectors/NAME/stop, and wait")
    _inherit(draft, worker)
    if draft.kind == "sink":
        _sink(draft)
    convert_class(draft)
    if draft.kind == "source":
        _source(draft)
    if draft.take("errors.tolerance", "none", choice("none all")) == "all":
        key = "errors.deadletterqueue.topic.name"
        topic = draft.take(key, f"{draft.name}.dead", patterns.topic)
        draft.put(key, "dead_letters", topic, "invalid records are kept, with StreamBus's headers")
        if any(fnmatchcase(topic or "", each) for each in draft.settings.get("topics", ())):
            draft.refuse(key, "the sink would read its own dead letters")
    draft.apply(_SHARED)


def _inherit(draft: Draft, worker: Mapping[str, str]) -> None:
    """A converter's options come from where its class is set; the two places are never merged."""
    for converter in ("key.converter", "value.converter", "header.converter"):
        if not draft.values.get(converter):
            for key in [each for each in draft.values if each.startswith(converter)]:
                draft.discard(key, f"Kafka Connect ignores it unless the connector has {converter}")
            draft.values |= {key: it for key, it in worker.items() if key.startswith(converter)}
    client = "producer." if draft.kind == "source" else "consumer."
    for key, value in worker.items():
        if key.startswith(client) and key != client + "bootstrap.servers":
            draft.values.setdefault(key.replace(client, client + "override.", 1), value)


def _source(draft: Draft) -> None:
    draft.put("connector.class", "partitioner", "murmur2", "keys keep their partitions")
    draft.apply(_SOURCE)
    for key in [each for each in draft.values if re.match(r"topic\.creation\.(?!enable$)", each)]:
        name = key.removeprefix("topic.creation.default.")
        if name in ("partitions", "replication.factor"):
            count = draft.take(key, "", integer) or -1
            draft.put(key, name.replace(".", "_"), count if count > 0 else None)
            continue
        result = convert(Section("", "topic", (Entry(1, name, draft.raw(key)),)), TOPIC)
        own = {it.setting: it.value for it in result.findings if it.line and it.setting}
        if result.complete and not name.startswith("local."):  # those depend on other settings
            draft.put(key, "topic_config", draft.settings.get("topic_config", {}) | own)
        else:
            draft.differ(key, "it is not applied to new topics; create those yourself")


def _sink(draft: Draft) -> None:
    draft.require(key := draft.first("topics", "topics.regex"))
    names = draft.take("topics", "", lambda text: list(map(patterns.topic, items(text) or [""])))
    globs = draft.take("topics.regex", "", patterns.topic_globs)
    if names and globs:
        draft.refuse("topics.regex", "it excludes topics", Disposition.INVALID)
    draft.put(key, "topics", names or globs)
    if (tasks := draft.take("tasks.max", "", integer) or 1) > 1:
        draft.put("tasks.max", "tasks", min(tasks, _TASKS_MAX), "each task is a process")
    if draft.take(key := "consumer.override.auto.offset.reset", "earliest") != "earliest":
        draft.differ(key, "a partition without an offset starts at its earliest record")
    key, new = "consumer.override.group.id", f"connect-{draft.name}"
    old = draft.take(key, f"connect-{draft.connector.name}")
    if draft.connector.offsets is not None:
        _sink_offsets(draft)
    elif old == "connect-":
        draft.report("name", Disposition.MISSING, "it selects the offsets; use --set name=NAME")
    elif old and old != new:
        export = f"streambus group offsets {shlex.quote(old)} -o jsonl > offsets.jsonl"
        commands = f"`{export} && streambus group reset {new} --from-file offsets.jsonl`"
        draft.report(key, Disposition.MISSING, f"before the first start, run {commands}")


def _sink_offsets(draft: Draft) -> None:
    """Copy the offsets into the file, so that the start does not depend on a migrated group."""
    found: dict[str, dict[str, int]] = {}
    for partition, offset in draft.connector.offsets or ():
        match partition | offset:
            case {"kafka_topic": str(topic), "kafka_partition": int(n), "kafka_offset": int(at)}:
                if any(fnmatchcase(topic, each) for each in draft.settings.get("topics", ())):
                    found.setdefault(topic, {})[str(n)] = at
            case _:
                draft.refuse("offsets", "they are not those of a sink", Disposition.INVALID)
    if found:
        draft.put("offsets", "initial_position", found, "from the worker")
    else:
        draft.refuse("offsets", "the worker has none; omit --positions", Disposition.MISSING)
