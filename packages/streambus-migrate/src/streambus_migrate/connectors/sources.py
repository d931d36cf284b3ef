"""Convert the sources: Debezium for PostgreSQL, and FileStreamSource. Pure."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode

from streambus_migrate.config.rules import Disposition, maps_to, not_needed, not_supported, table
from streambus_migrate.config.security_keys import is_secret
from streambus_migrate.config.values import boolean, items
from streambus_migrate.connectors import patterns, records
from streambus_migrate.connectors.draft import choice

if TYPE_CHECKING:
    from streambus_migrate.connectors.draft import Draft

_FORMAT = "the records would have another format"
_TIMES = choice("adaptive adaptive_time_microseconds connect isostring")
_SNAPSHOT = choice(initial=True, exported=True, when_needed=True, never=False, no_data=False)
_DEBEZIUM = table(
    maps_to("decimal.handling.mode", "decimals", choice("precise string double")),
    maps_to("time.precision.mode", "times", _TIMES),
    maps_to("interval.handling.mode", "intervals", choice("numeric string")),
    maps_to("snapshot.mode", "snapshot", _SNAPSHOT, "only `reset` repeats a snapshot"),
    maps_to("tombstones.on.delete", "tombstones", boolean),
    not_supported("columns cannot be masked or truncated", "column.mask.* column.truncate.*", [""]),
    not_supported("snapshots copy every row", "snapshot.select.* snapshot.include.*", [""]),
    not_supported("the key is always the primary key", "message.key.columns", [""]),
    not_supported("every operation but TRUNCATE is captured", "skipped.operations", ["t"]),
    not_supported("every update is captured", "skip.messages.without.change", ["false"]),
    not_supported("the slot is permanent", "slot.drop.on.stop", ["false"]),
    not_supported(_FORMAT, "binary.handling.mode", ["bytes"]),
    not_supported(_FORMAT, "hstore.handling.mode", ["json"]),
    not_supported(_FORMAT, "*.name.adjustment.mode", ["none"]),
    not_supported(_FORMAT, "*.converter.decimal.format", ["base64"]),
    not_supported(_FORMAT, "*.value.placeholder", ["__debezium_unavailable_value"]),
    not_supported("there is no such setting", "database.sslpassword slot.stream.params", [""]),
    not_supported(_FORMAT, "topic.delimiter", ["."]),
    not_supported(_FORMAT, "provide.transaction.metadata sanitize.field.names", ["false"]),
    not_supported(_FORMAT, "converters post.processors *.propagate.source.type", [""]),
    not_needed("an idle slot advances without heartbeats", "heartbeat.* topic.heartbeat.*"),
    not_needed(
        "Debezium ignores it for PostgreSQL, or another key replaces it",
        """database.history* schema.history.* include.schema.changes database.server.id
        database.include.list database.whitelist database.server.name""",
    ),
    not_needed(
        "the source manages its batches, connections and slot",
        """max.batch.size max.queue.size* poll.interval.ms *.fetch.size snapshot.max.threads
        snapshot.delay.ms snapshot.lock* incremental.snapshot.* slot.max.retries slot.retry.*
        slot.failover status.update.interval.ms database.tcpKeepAlive retriable.restart.*
        schema.refresh.mode custom.metric.tags extended.headers.enabled""",
    ),
)
_DEFAULTS = {
    "decimal.handling.mode": "precise",
    "time.precision.mode": "adaptive",
    "interval.handling.mode": "numeric",
}
_DIFFERENCES = {
    "signal.": "there are no signals; `streambus connect reset` requests a snapshot",
    "notification.": "`streambus connect status` shows a snapshot's progress instead",
    "heartbeat.action.query": "the query no longer runs; an idle slot advances without it",
    "replica.identity.autoset.values": "run ALTER TABLE … REPLICA IDENTITY for new tables",
    "event.processing.failure.": "an invalid change stops the source, unless dead_letters is set",
    "database.sslkey": "the key must be in PEM format",
}
_OUTBOX_COLUMNS = {
    "id": "table.field.event.id",
    "aggregatetype": "route.by.field",
    "aggregateid": "table.field.event.key",
    "payload": "table.field.event.payload",
}
_UNWRAP_FIELD = r"op|(source\.)?(ts_[mun]s|connector|name|snapshot|db|schema|table|txId|lsn)"


def debezium(draft: Draft) -> None:
    """Convert to the source ``postgres``, with Debezium's slot, publication and encodings."""
    _connection(draft)
    _filters(draft)
    draft.require(key := draft.first("topic.prefix", "database.server.name"))
    draft.put(key, "topic_prefix", prefix := draft.take(key, "", patterns.topic))
    for each in draft.values:
        for start in filter(each.startswith, _DIFFERENCES):
            draft.differ(each, _DIFFERENCES[start])
    draft.apply(_DEBEZIUM, _DEFAULTS)
    transforms = records.read_transforms(draft, "rename", "unwrap", "outbox")
    if outbox := transforms.prefixes.get("outbox"):
        transforms.renames[:0] = _outbox(draft, outbox)
    else:
        _envelopes(draft, transforms.prefixes.get("unwrap"))
    draft.put("transforms", "rename", transforms.renames or None)
    if key != "topic.prefix" and draft.settings.get("key_schemas") and "-" in str(prefix):
        draft.refuse(key, "Debezium 1 replaces the - in schema names, so the keys would change")
    if offset := _offset(draft, {"server": prefix}):
        is_copied = offset.get("snapshot_completed") or offset.get("last_snapshot_record")
        is_copying = offset.get("snapshot") and not is_copied
        if is_copying or any(each.startswith("incremental_snapshot") for each in offset):
            draft.refuse("offsets", "a snapshot is unfinished; resume the connector until it ends")
        draft.put("offsets", "initial_position", {"debezium": offset}, "from the worker")


def _connection(draft: Draft) -> None:
    draft.require("database.hostname", "database.dbname")
    user, name = (quote(draft.text(f"database.{it}"), safe="${}") for it in ("user", "dbname"))
    host, port = draft.text("database.hostname"), draft.text("database.port", "5432")
    if host and not re.fullmatch(r"[\w.,:${}\[\]-]+:(\d*|\$\{\w+\})", f"{host}:{port}", re.ASCII):
        host = draft.secret("database.hostname")  # hides a login in it
        draft.refuse("database.hostname", "the host or the port is invalid", Disposition.INVALID)
    keys = ("sslmode", "sslrootcert", "sslcert", "sslkey")
    tls = {key: value for key in keys if (value := draft.text(f"database.{key}"))}
    for key in [each for each in tls if is_secret("", tls[each])]:
        del tls[key]
        draft.refuse(f"database.{key}", "it must be a mode or a file's path")
    query = urlencode(tls, safe="${}/", quote_via=quote)
    url = f"postgresql://{user and user + '@'}{host}:{port}/{name}?{query}"
    draft.put("database.hostname", "url", url.removesuffix("?"))
    if draft.values.get("database.password"):
        draft.put("database.password", "password", draft.secret("database.password"))
    draft.raw("database.password")
    slot = draft.take("slot.name", "debezium")
    publication = draft.take("publication.name", "dbz_publication")
    draft.take("publication.autocreate.mode")
    if slot and not re.fullmatch(r"[a-z0-9_]{1,63}", slot):
        draft.refuse("slot.name", "it is not a slot's name", Disposition.INVALID)
    if draft.take("plugin.name", "decoderbufs", str.lower) == "pgoutput":
        draft.put("slot.name", "slot", slot)
        draft.put("publication.name", "publication", publication, "the source never changes it")
    else:
        report = draft.differ if draft.connector.offsets is None else draft.refuse
        report("plugin.name", f"only pgoutput slots can be continued; drop the slot {slot} later")


def _filters(draft: Draft) -> None:
    """Debezium matches whole names in any case, as ``re:`` does."""
    draft.settings["tables"] = ["*"]
    for subject, verb, setting, template in (
        ("table", "include", "tables", ""),
        ("table", "exclude", "exclude_tables", ""),
        ("schema", "include", "exclude_tables", r"(?!({})\.).*"),
        ("schema", "exclude", "exclude_tables", r"({})\..*"),
        ("column", "include", "columns", ""),
        ("column", "exclude", "exclude_columns", ""),
    ):
        former = "whitelist" if verb == "include" else "blacklist"
        key = draft.first(f"{subject}.{verb}.list", f"{subject}.{former}")
        if not (found := draft.take(key, "", patterns.regexes)):
            continue
        earlier = draft.settings.get(setting, []) if template else []
        if template:
            found = [template.format("|".join(it.removesuffix("$") for it in found))]
            if re.search(r"\$|\\[Zz1-9]|\(\?[A-Za-z]", found[0]):
                draft.refuse(key, "a schema's pattern cannot have flags, references or an inner $")
        draft.put(key, setting, [*earlier, *(f"re:{each}" for each in found)])


def _envelopes(draft: Draft, unwrap: str | None) -> None:
    draft.settings["bits"] = "bytes"
    for part in ("key", "value"):
        found = records.encoding(draft, part, "json inline", "the source writes only JSON")
        draft.put(f"{part}.converter.schemas.enable", f"{part}_schemas", found == "inline")
    keys = [it + "replace.null.with.default" for it in ("value.converter.", unwrap) if it]
    for key in [each for each in keys if draft.flag(each, "true")]:
        draft.note(key, "NULL stays NULL; Kafka Connect wrote the column's default instead")
    draft.flag(key := "include.unknown.datatypes")
    draft.note(key, "columns of types that Debezium does not know are included, as text")
    if unwrap:
        draft.put(unwrap + "type", "unwrap", True)
        fields = draft.take(key := unwrap + "add.fields", "", items)
        if all(re.fullmatch(_UNWRAP_FIELD, each) for each in fields or ()):
            draft.put(key, "unwrap_fields", fields)
        else:
            draft.refuse(key, f"the supported fields are {_UNWRAP_FIELD}")
        has_tombstones = draft.settings.get("tombstones", True)
        deletes = records.unwrapped_deletes(draft, unwrap, has_tombstones=has_tombstones)
        draft.put(unwrap + "type", "unwrap_deletes", deletes)
        if deletes == "tombstone":
            draft.differ(unwrap + "type", "a delete is a tombstone; Debezium may write JSON's null")


def _outbox(draft: Draft, prefix: str) -> list[list[str]]:
    """Convert the EventRouter, and return the rule that names its topics."""
    outbox, *others = draft.settings.pop("tables")
    if others or not re.fullmatch(r"re:\w+\\?\.\w+", outbox):
        draft.refuse(prefix + "type", "table.include.list must name only the outbox table")
    draft.put(prefix + "type", "outbox", outbox, "rows that exist at a first start are not sent")
    columns = {
        name: it for name, key in _OUTBOX_COLUMNS.items() if (it := draft.take(prefix + key))
    }
    draft.put(prefix + "type", "outbox_columns", columns or None)
    reason = "an outbox's columns are written as they are; to accept, --set it to StringConverter"
    records.encoding(draft, "key", "text", reason)
    if is_expanded := draft.flag(key := prefix + "table.expand.json.payload"):
        draft.differ(key, "payloads keep their white space and null fields")
    records.encoding(draft, "value", "json" if is_expanded else "text bytes", reason)
    regex, key = prefix + "route.topic.regex", prefix + "route.topic.replacement"
    renames = records.rename(draft, regex, key, "(?<routedByValue>.*)") if draft.raw(key) else []
    if draft.raw(regex) not in ("", "(?<routedByValue>.*)"):
        draft.refuse(regex, "only the default expression is supported")
    draft.apply(table(not_supported("this outbox option has no setting", prefix + "*", ["false"])))
    return [[r"outbox\.event\." + pattern, replacement] for pattern, replacement in renames]


def file_source(draft: Draft) -> None:
    """Convert to the source ``tail``."""
    draft.require("file", "topic")
    file = draft.take("file") or ""
    draft.put("file", "paths", [re.sub(r"[*?[]", r"[\g<0>]", file)])
    if not file.startswith("/"):
        draft.differ("file", "the path is now relative to the new file, not to the worker's folder")
    draft.put("topic", "topic", draft.take("topic", "", patterns.topic))
    draft.settings["key"] = "none"
    reason = "lines are written as they are; accept that with --set value.converter=StringConverter"
    records.encoding(draft, "value", "text", reason)
    draft.put("transforms", "rename", records.read_transforms(draft, "rename").renames or None)
    if offset := _offset(draft, {"filename": file}):
        position = {"filestream": {"filename": file, **offset}}
        draft.put("offsets", "initial_position", position, "non-ASCII text can repeat lines")


def _offset(draft: Draft, partition: dict[str, Any]) -> dict[str, Any]:
    """The offset of the source's partition, without nulls, which TOML lacks."""
    if draft.connector.offsets is None:
        return {}
    for stored, offset in draft.connector.offsets:
        if stored == partition:
            return {key: value for key, value in offset.items() if value is not None}
    draft.refuse("offsets", "the worker has none; convert without --positions", Disposition.MISSING)
    return {}
