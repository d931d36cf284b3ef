"""Convert the sinks: JDBC for PostgreSQL, S3, FileStreamSink and HTTP. Pure."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING
from urllib.parse import parse_qsl, quote, urlencode

from streambus_migrate.config.rules import maps_to, not_needed, not_supported, table
from streambus_migrate.config.security_keys import is_secret
from streambus_migrate.config.values import boolean, integer, items
from streambus_migrate.connectors import patterns, records
from streambus_migrate.connectors.draft import choice

if TYPE_CHECKING:
    from streambus_migrate.connectors.draft import Draft

_ROWS = "json inline registry"
_UNREADABLE = "the sink cannot decode this converter's format"
_MANAGED = "the sink manages its batches and connections"
_JDBC = table(
    maps_to("auto.evolve", "add_columns", boolean),
    maps_to("schema.evolution", "add_columns", choice(basic=True, none=False)),
    not_supported("times are written in UTC", "db.timezone *.time?zone", ["utc"]),
    not_needed("the database is PostgreSQL", "dialect.name hibernate.dialect table.types"),
    not_needed(_MANAGED, "connection.attempts connection.backoff.ms connection.pool.* flush.*"),
    not_needed(_MANAGED, "use.reduction.buffer"),
)
_ONLY_CONFLUENT = "auto.create auto.evolve pk.mode pk.fields quote.sql.identifiers"
_ONLY_DEBEZIUM = """schema.evolution primary.key.mode primary.key.fields collection.name.format
    quote.identifiers"""
_JDBC_KEPT = {"user", "sslmode", "sslrootcert", "sslcert", "options"}
_JDBC_DROPPED = {"stringtype", "reWriteBatchedInserts", "ApplicationName", "tcpKeepAlive"}
_S3 = table(
    not_supported("files get the bucket's default ACL", "s3.acl.canned"),
    not_supported("use the setting metadata", "store.kafka.keys store.kafka.headers", ["false"]),
    not_supported("tombstones are skipped", "behavior.on.null.values", ["ignore", "fail"]),
    not_needed("files end at flush_bytes or flush_ms", "flush.size rotate.* partition.duration.ms"),
    not_needed("see the layout under format.class", "partition.field.name timestamp.* timezone"),
    not_needed("it does not apply", "path.format locale parquet.codec s3.compression.*"),
    not_needed(_MANAGED, "storage.class s3.part.* s3.retry.* schema.compatibility schema.gen*"),
)
_S3_OPTIONS = {
    "s3.region": "aws_region",
    "store.url": "aws_endpoint",
    "s3.ssea.name": "aws_server_side_encryption",
    "s3.sse.kms.key.id": "aws_sse_kms_key_id",
}
_S3_FORMATS = {
    "io.confluent.connect.s3.format.json.JsonFormat": "jsonl",
    "io.confluent.connect.s3.format.parquet.ParquetFormat": "parquet",
    "io.confluent.connect.s3.format.bytearray.ByteArrayFormat": "lines",
}
_S3_TYPES = {
    "parquet": (
        "; integers become long, floats double, times of day text, and unions JSON text;"
        " timestamps count microseconds, and every column is optional"
    ),
    "jsonl": "; the decimals, dates and times of a schema become text",
}
_DATE_FOLDERS = {
    "DailyPartitioner": "year=%Y/month=%m/day=%d",
    "HourlyPartitioner": "year=%Y/month=%m/day=%d/hour=%H",
}
_BODY = "a request's body is the value of one record, unchanged"
_RETRIED = "a refused record is retried, and blocks later ones; set dead_letters and attempts"
_HTTP = table(
    maps_to("request.method", "method", choice("POST PUT PATCH")),
    not_supported(_BODY, "batch.max.size", ["1"]),
    not_supported(_BODY, "batching.enabled batch.prefix batch.suffix regex.*", ["", "false"]),
    not_supported("tombstones are skipped", "behavior.on.null.values", ["ignore", "log"]),
    not_needed("it is not used", "reporter.* connection.user connection.password batch.separator"),
    not_needed("timeout_ms limits the whole request", "http.timeout http.*.timeout.ms"),
)


def jdbc(draft: Draft) -> None:
    """Convert Confluent's or Debezium's JDBC sink to the sink ``sql``."""
    is_debezium = draft.values["connector.class"].startswith("io.debezium")
    for key in (_ONLY_CONFLUENT if is_debezium else _ONLY_DEBEZIUM).split():
        draft.discard(key, "it has no effect: only the other vendor's JDBC sink reads it")
    _database(draft)
    records.encoding(draft, "value", _ROWS, _UNREADABLE)
    transforms = records.read_transforms(draft, "rename", "unwrap")
    _tables(draft, transforms, is_debezium=is_debezium)
    mode = draft.take("insert.mode", "insert", choice("insert upsert"))
    deletes = draft.flag("delete.enabled")
    if unwrap := transforms.prefixes.get("unwrap"):
        deletes &= _sink_deletes(draft, unwrap) == "tombstone"
    elif is_debezium:
        draft.differ("connector.class", 'envelopes are assumed; plain rows need mode = "upsert"')
    if mode == "insert" and (unwrap or is_debezium or deletes):
        draft.refuse("insert.mode", "envelopes and deletes can be applied only with upsert")
    draft.put("insert.mode", "mode", "cdc" if unwrap or is_debezium else mode)
    if draft.settings.get("mode") == "cdc":
        draft.put("connector.class", "triggers", True, "triggers and foreign keys stay active")
    draft.put("delete.enabled", "deletes", deletes)
    prefix = "primary.key" if is_debezium else "pk"
    origin = draft.take(f"{prefix}.mode", "none", choice("none record_key record_value"))
    columns = draft.take(f"{prefix}.fields", "", items)
    if origin == "record_key":
        records.encoding(draft, "key", f"{_ROWS} text", _UNREADABLE)
        if mode == "insert":
            draft.refuse(f"{prefix}.mode", "only upsert takes columns from the record's key")
    draft.put(f"{prefix}.fields", "key", None if mode == "insert" else columns)
    included = draft.first("fields.whitelist", "field.include.list")
    for key, setting in ((included, "fields"), ("field.exclude.list", "exclude_fields")):
        fields = draft.take(key, "", items)
        if fields and key == included and mode == "insert" and origin == "record_value":
            fields += columns or ()  # Kafka Connect writes the key's columns in any case
        draft.put(key, setting, fields)
        if ":" in draft.raw(key):
            draft.refuse(key, "fields cannot be selected by topic")
    if draft.flag("auto.create") or draft.values.get("schema.evolution", "").lower() == "basic":
        draft.differ("auto.create", "tables must exist; `streambus connect check` proposes the DDL")
    draft.apply(_JDBC)


def _sink_deletes(draft: Draft, unwrap: str) -> str | None:
    deletes = records.unwrapped_deletes(draft, unwrap)
    if deletes and deletes.startswith("rewrite"):
        draft.refuse(unwrap + "type", "a sink cannot rewrite deletes as rows with __deleted")
    return deletes


def _database(draft: Draft) -> None:
    key = "connection.url"
    address, _, query = draft.text(key).partition("?")
    if not re.fullmatch(r"jdbc:postgresql://[^@;=\s]+", address):
        draft.refuse(key, "only jdbc:postgresql://HOST/DATABASE is supported")
        address = query = ""  # another database's URL may have a password anywhere
    given = dict(parse_qsl(query))
    if user := draft.text(draft.first("connection.user", "connection.username")):
        given.setdefault("user", user)
    if given.pop("ssl", "") == "true" or "ssl" in query.split("&"):
        given.setdefault("sslmode", "verify-full")
    if schema := given.pop("currentSchema", ""):
        given["options"] = f"{given.get('options', '')} -csearch_path={schema}".strip()
    if given.keys() - _JDBC_KEPT - _JDBC_DROPPED - {"password"}:
        draft.refuse(key, "it has a parameter without a counterpart")
    kept = {name: value for name, value in given.items() if name in _JDBC_KEPT}
    if any(is_secret("", each) for each in kept.values()):
        draft.refuse(key, "separate its parameters with &")
        kept = {}
    query = urlencode(kept, safe="${}/", quote_via=quote)
    draft.put(key, "url", f"{address.removeprefix('jdbc:')}?{query}".removesuffix("?"))
    if draft.raw("connection.password") and "password" not in given:
        draft.put("connection.password", "password", draft.secret("connection.password"))
    elif "password" in given:
        draft.put(key, "password", draft.secret("password", f"the password in {key}"))


def _tables(draft: Draft, transforms: records.Transforms, *, is_debezium: bool) -> None:
    """Confluent reads a topic's dots as CATALOG.SCHEMA.TABLE; Debezium replaces them by ``_``."""
    key = draft.first("table.name.format", "collection.name.format")
    template, topics = draft.raw(key, "${topic}"), draft.settings.get("topics", [])
    is_quoted = draft.take("quote.sql.identifiers", "always", choice(always=True, never=False))
    is_quoted = draft.flag("quote.identifiers") if is_debezium else is_quoted

    def name(topic: str) -> str:
        topic = transforms.renamed(topic)
        found = template.replace("${topic}", topic.replace(".", "_") if is_debezium else topic)
        parts = (found if is_quoted else found.lower()).split(".")[-2:]
        if not all(re.fullmatch(r'[^"{}]+', it) and len(it.encode()) < 64 for it in parts):
            draft.refuse(key, "it must give plain names of up to 63 bytes, and use only ${topic}")
        return ".".join(parts)

    if "${topic}" not in template:
        draft.put(key, "table", name(""))
    elif "*" in "".join(topics):
        draft.refuse(key, "the tables depend on the topics: --set topics=A,B --set topics.regex=")
    else:
        draft.put(key, "tables", {topic: name(topic) for topic in topics})


def s3(draft: Draft) -> None:
    """Convert Confluent's S3 sink to the sink ``files``."""
    draft.require("s3.bucket.name", "format.class")
    path = f"s3://{draft.text('s3.bucket.name')}/{draft.text('topics.dir', 'topics').strip('/')}"
    draft.put("s3.bucket.name", "path", path.rstrip("/"))
    if not re.fullmatch(r"s3://[\w.-]+(/[^/?#%{}]+)*/?", re.sub(r"\$\{\w+\}", "x", path)):
        draft.refuse("s3.bucket.name", "the bucket or topics.dir has an unsupported character")
    options = {name: it for key, name in _S3_OPTIONS.items() if (it := draft.text(key))}
    if "@" in options.get("aws_endpoint", ""):
        options["aws_endpoint"] = draft.secret("store.url")
    if draft.raw("store.url").startswith("http:"):
        options["allow_http"] = "true"
    for key in filter(draft.raw, ("aws.access.key.id", "aws.secret.access.key")):
        options[key.replace(".", "_")] = draft.secret(key)
    draft.put("s3.region", "storage_options", {"aws_region": "us-west-2"} | options)
    kind = draft.take("format.class", "", choice(**_S3_FORMATS))
    records.encoding(draft, "value", "bytes" if kind == "lines" else _ROWS, _UNREADABLE)
    draft.put("format.class", "format", kind)
    types = _S3_TYPES.get(kind or "", "")
    draft.differ(
        "format.class", f"the names and folders of files change{types}; check their readers"
    )
    key, default = ("parquet.codec", "snappy") if kind == "parquet" else ("s3.compression.type", "")
    draft.put(key, "compression", draft.take(key, default, choice(f"none gzip zstd {default}")))
    key = draft.first("rotate.schedule.interval.ms", "rotate.interval.ms")
    if (interval_ms := draft.take(key, "", integer) or 0) > 0:
        draft.put(key, "flush_ms", interval_ms)
    key = "partitioner.class"
    partitioner = (draft.take(key) or "DefaultPartitioner").rpartition(".")[2]
    folders = _DATE_FOLDERS.get(partitioner)
    if partitioner == "TimeBasedPartitioner":
        folders = draft.take("path.format", "", patterns.date_format)
    draft.put(key, "date_folders", folders)
    if partitioner != "DefaultPartitioner":
        draft.differ(key, "folders follow only the record's timestamp, in UTC")
    supported = () if kind == "lines" else ("unwrap",)
    if unwrap := records.read_transforms(draft, *supported).prefixes.get("unwrap"):
        _sink_deletes(draft, unwrap)
        draft.put(unwrap + "type", "unwrap", True)
    draft.apply(_S3)


def file_sink(draft: Draft) -> None:
    """Convert to the sink ``files``."""
    draft.require("file")
    draft.put("file", "path", re.sub(r"[{}]", "_", f"{draft.take('file')}.d"))
    draft.differ("file", "the sink writes a folder of files, and structured values as JSON")
    found = records.encoding(draft, "value", f"{_ROWS} text bytes", _UNREADABLE)
    draft.put("value.converter", "format", "jsonl" if found == "registry" else "lines")
    records.read_transforms(draft)


def http(draft: Draft) -> None:
    """Convert Confluent's or Aiven's HTTP sink. A webhook's URL is often its only secret."""
    draft.require(key := draft.first("http.api.url", "http.url"))
    if re.search(r"\$\{(topic|key)\}", draft.raw(key)):
        draft.refuse(key, "the URL cannot depend on the record")
    elif draft.raw(key):
        draft.put(key, "url", draft.secret(key))
    is_json = draft.take("request.body.format", "string", choice(json=True, string=False))
    if draft.flag("batch.json.as.array", "true") and is_json:
        draft.refuse("batch.json.as.array", f"{_BODY}, and not an array")
    allowed = "text json" if key == "http.url" else "json" if is_json else "text"
    records.encoding(draft, "value", allowed, _BODY)
    records.read_transforms(draft)
    _headers(draft)
    key = draft.first("reporter.result.topic.name", "reporter.bootstrap.servers")
    if key in draft.values:
        draft.differ(key, "responses are not recorded; dead_letters takes refused records")
    if draft.take("behavior.on.error", "fail", str.lower) != "fail":
        draft.differ("behavior.on.error", _RETRIED)
    if (retries := draft.take("max.retries", "", integer)) is not None:
        if draft.raw("errors.tolerance").lower() == "all":
            reason = "a refused record then becomes a dead letter; outages have no limit"
            draft.put("max.retries", "attempts", max(retries, 0) + 1, reason)
        else:
            draft.differ("max.retries", _RETRIED)
    draft.apply(_HTTP)


def _headers(draft: Draft) -> None:
    headers, key = {}, draft.first("headers", "http.headers.additional")
    separator = draft.take("header.separator", "|") if key == "headers" else ","
    for each in filter(None, draft.values.get(key, "").split(separator)):
        name, colon, value = map(str.strip, each.partition(":"))
        if not colon or not re.fullmatch(r"[A-Za-z0-9_-]+", name):
            draft.refuse(key, "it must be a list of NAME:VALUE")
        elif name.lower() in ("content-type", "accept") and "${" not in value:
            headers[name] = value
        else:
            headers[name] = draft.secret(f"header.{name}", f"the value of the header {name}")
    if content_type := draft.text("http.headers.content.type"):
        headers["Content-Type"] = content_type
    login = draft.first("auth.type", "http.authorization.type")
    if (kind := draft.take(login, "none", choice("none basic static"))) == "basic":
        content = "connection.user:connection.password, in base64"
        headers["Authorization"] = "Basic " + draft.secret("login", content)
    elif kind == "static":
        headers["Authorization"] = draft.secret("http.headers.authorization")
    if headers or key in draft.values:
        draft.put(key, "headers", headers, "they include the login, if there is one")
