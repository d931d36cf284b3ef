"""`streambus migrate connectors`. streambus-connect itself loads every file that it writes."""

import json
import random
import re
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import pytest
import yaml
from typer.testing import CliRunner

from streambus_connect._config.connector import load_connector
from streambus_connect._config.file import read_sections
from streambus_migrate.cli import app
from tests.support.debezium import JSON_CONVERTER, STRING_CONVERTER, debezium_config

SECRET = "not-to-be-printed"
SMT = "org.apache.kafka.connect.transforms."
AVRO = "io.confluent.connect.avro.AvroConverter"
JSON = {"key.converter": JSON_CONVERTER, "value.converter": JSON_CONVERTER}
TEXT = {"key.converter": STRING_CONVERTER, "value.converter": STRING_CONVERTER}
BARE = debezium_config("postgresql://cdc@db:5432/shop", "shop") | {"database.password": SECRET}
DEBEZIUM = BARE | JSON
UNWRAP = {"transforms": "u", "transforms.u.type": "io.debezium.transforms.ExtractNewRecordState"}
ROUTE = {
    "transforms": "r",
    "transforms.r.type": SMT + "RegexRouter",
    "transforms.r.regex": r"([^.]+)\.public\.(?<table>.*)",
    "transforms.r.replacement": "$1_${table}",
}
OUTBOX = BARE | TEXT | {
    "table.include.list": "public.outbox",
    "transforms": "o",
    "transforms.o.type": "io.debezium.transforms.outbox.EventRouter",
}  # fmt: skip
TAIL = {"connector.class": "FileStreamSource", "file": "/logs/a[1].log", "topic": "logs", **TEXT}
FILE = {"connector.class": "FileStreamSink", "file": "out.txt", "topics": "logs", **TEXT}
JDBC = JSON | {
    "connector.class": "io.confluent.connect.jdbc.JdbcSinkConnector",
    "connection.url": f"jdbc:postgresql://db/copy?user=app&password={SECRET}&ssl=true",
    "topics": "shop.public.Orders",
    "insert.mode": "upsert",
    "pk.mode": "record_key",
}
S3 = JSON | {
    "connector.class": "io.confluent.connect.s3.S3SinkConnector",
    "topics": "a, b",
    "s3.bucket.name": "lake",
    "aws.secret.access.key": SECRET,
    "format.class": "io.confluent.connect.s3.format.parquet.ParquetFormat",
    "partitioner.class": "io.confluent.connect.storage.partitioner.TimeBasedPartitioner",
    "path.format": "'day'=YYYY-MM-dd/'hour'=HH/",
    "rotate.schedule.interval.ms": "5000",
}
HTTP = TEXT | {
    "connector.class": "io.confluent.connect.http.HttpSinkConnector",
    "topics": "orders",
    "http.api.url": f"https://example.com/{SECRET}",
    "headers": f"Content-Type:text/csv|X-Team:{SECRET}",
    "auth.type": "BASIC",
    "connection.user": "app",
    "connection.password": SECRET,
}


@pytest.fixture
def convert(tmp_path, monkeypatch):
    """Convert a configuration, a file's text or a URL; set the variables, and load the result."""
    monkeypatch.chdir(tmp_path)

    def run(given, *arguments):
        text = json.dumps({"name": "c"} | given) if isinstance(given, dict) else given
        (tmp_path / "input").write_text(text, encoding="utf-8")
        origin, output = text if text.startswith("http:") else "input", tmp_path / "connect.toml"
        output.unlink(missing_ok=True)
        command = ["connectors", origin, "--output", output.name, "-o", "jsonl", *arguments]
        done = CliRunner().invoke(app, command, catch_exceptions=False)
        written = output.read_text(encoding="utf-8") if output.exists() else ""
        assert SECRET not in done.output + written
        for name in re.findall(r"#   set (\w+) to", written):
            monkeypatch.setenv(name, "https://example.com" if "URL" in name else name.lower())
        loaded = list(map(load_connector, read_sections(output))) if written else []
        findings = [json.loads(line) for line in done.stdout.splitlines() if line[:1] == "{"]
        return SimpleNamespace(
            code=done.exit_code,
            messages=done.stderr,
            fates={each["key"]: each["fate"] for each in findings},
            names=[each.name for each in loaded],
            settings=loaded and loaded[0].settings,
            options=loaded and loaded[0].options,
        )

    return run


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        (DEBEZIUM, {"url": "postgresql://cdc@db:5432/shop", "password": "c_database_password"}),
        (DEBEZIUM, {"slot": "debezium", "publication": "dbz_publication", "topic_prefix": "shop"}),
        (DEBEZIUM, {"decimals": "precise", "times": "adaptive", "intervals": "numeric"}),
        (DEBEZIUM, {"key_schemas": True, "value_schemas": True, "partitioner": "murmur2"}),
        (DEBEZIUM | {"plugin.name": ""}, {"slot": None}),
        (DEBEZIUM | {"snapshot.mode": "NEVER"}, {"snapshot": False}),
        (DEBEZIUM | {"database.password": "${env:SHOP_PASS}"}, {"password": "shop_pass"}),
        (
            DEBEZIUM | {"database.user": "${file:/a:user}", "database.sslmode": "require"},
            {"url": "postgresql://c_database_user@db:5432/shop?sslmode=require"},
        ),
        (DEBEZIUM | UNWRAP | {"transforms.u.drop.tombstones": True}, {"unwrap_deletes": "drop"}),
        (
            DEBEZIUM | UNWRAP | {"transforms.u.add.fields": "op, source.lsn"},
            {"unwrap": True, "unwrap_deletes": "tombstone", "unwrap_fields": ("op", "source.lsn")},
        ),
        (
            OUTBOX | {"transforms.o.route.by.field": "kind"},
            {"tables": (), "outbox_columns": {"aggregatetype": "kind"}},
        ),
        (TAIL, {"paths": ("/logs/a[[]1].log",), "key": "none"}),
        (TAIL | {"topic.creation.default.partitions": 6}, {"partitions": 6}),
        (
            TAIL | {"topic.creation.default.retention.ms": 60000},
            {"topic_config": {"retention_ms": 60000}},
        ),
        (TAIL | {"file": "/logs/🙂"}, {"paths": ("/logs/🙂",)}),
        (FILE, {"path": "out.txt.d", "format": "lines"}),
        (
            FILE | {"errors.tolerance": "all", "tasks.max": 3},
            {"dead_letters": "c.dead", "tasks": 3},
        ),
        (FILE | {"errors.deadletterqueue.topic.name": "unused"}, {"dead_letters": None}),
        (FILE | {"topics": "", "topics.regex": r"^x\.(a|b)-(.*)$"}, {"topics": ("x.a-*", "x.b-*")}),
        (JDBC, {"url": "postgresql://db/copy?user=app&sslmode=verify-full", "deletes": False}),
        (JDBC, {"mode": "upsert", "tables": {"shop.public.Orders": "public.Orders"}}),
        (JDBC | ROUTE, {"tables": {"shop.public.Orders": "shop_Orders"}}),
        (JDBC | UNWRAP | {"delete.enabled": True}, {"mode": "cdc", "deletes": True}),
        (
            JDBC | UNWRAP | {"delete.enabled": True, "transforms.u.drop.tombstones": True},
            {"deletes": False},
        ),
        (JDBC | {"fields.whitelist": "a,b", "value.converter": AVRO}, {"fields": ("a", "b")}),
        (
            JDBC
            | {
                "connector.class": "io.debezium.connector.jdbc.JdbcSinkConnector",
                "auto.evolve": True,
            },
            {
                "mode": "cdc",
                "tables": {"shop.public.Orders": "shop_public_orders"},
                "add_columns": False,
                "triggers": True,
            },
        ),
        (
            S3,
            {"path": "s3://lake/topics", "date_folders": "day=%Y-%m-%d/hour=%H", "flush_ms": 5000},
        ),
        (
            HTTP,
            {
                "headers": {
                    "Content-Type": "text/csv",
                    "X-Team": "c_header_x_team",
                    "Authorization": "Basic c_login",
                }
            },
        ),
    ],
)
def test_keys_and_defaults_become_settings(convert, config, expected):
    result = convert(config)
    assert result.names == ["c"], result.messages
    found = vars(result.settings) | vars(result.options)
    assert {key: found[key] for key in expected} == expected
    assert result.fates.keys() >= {key for key, value in config.items() if value is not None}


@pytest.mark.parametrize(
    ("config", "key", "value"),
    [
        (DEBEZIUM, "connector.class", "io.debezium.connector.mysql.MySqlConnector"),
        (DEBEZIUM, "column.mask.with.8.chars", "public.users.card"),
        (DEBEZIUM, f"column.mask.hash.SHA-256.with.salt.{SECRET}", "public.users.card"),
        (DEBEZIUM, "column.truncate.to.4.chars", "public.users.card"),
        (DEBEZIUM, "column.exclude.list", "${file:/a:columns}"),
        (DEBEZIUM, "column.exclude.list", "public.users.[a-z&&[^i]]+"),
        (DEBEZIUM, "snapshot.select.statement.overrides", "public.users"),
        (DEBEZIUM, "database.hostname", "db/other"),
        (DEBEZIUM, "skipped.operations", "d"),
        (DEBEZIUM, "message.key.columns", "public.users:mail"),
        (DEBEZIUM, "slot.drop.on.stop", "true"),
        (DEBEZIUM, "value.converter", AVRO),
        (DEBEZIUM, "key.converter", STRING_CONVERTER),
        (DEBEZIUM, "value.converter.decimal.format", "NUMERIC"),
        (DEBEZIUM, "producer.override.partitioner.class", "a.B"),
        (DEBEZIUM, "future.row.filter", SECRET),
        (DEBEZIUM | UNWRAP, "transforms.u.add.headers", "op"),
        (DEBEZIUM | ROUTE, "transforms.r.predicate", "p"),
        (DEBEZIUM | ROUTE, "transforms.r.replacement", "$7"),
        (OUTBOX, "value.converter", JSON_CONVERTER),
        (OUTBOX, "transforms.o.table.fields.additional.placement", "type:header"),
        (TAIL, "value.converter", JSON_CONVERTER),
        (FILE | {"topics": ""}, "topics.regex", "(?!private).*"),
        (FILE | {"topics": ""}, "topics.regex", "(a|b.)*"),
        (DEBEZIUM, "database.hostname", f"cdc:{SECRET}@db"),
        (DEBEZIUM, "database.sslkey", f"-----BEGIN PRIVATE KEY-----{SECRET}"),
        (JDBC, "connection.url", f"jdbc:postgresql://db/copy?user=app;password={SECRET}"),
        (JDBC, "connection.url", f"jdbc:mysql://db/copy?password={SECRET}"),
        (JDBC, "pk.mode", "kafka"),
        (JDBC | {"insert.mode": "insert"}, "pk.mode", "record_key"),
        (JDBC | UNWRAP, "transforms.u.add.fields", "op"),
        (S3, "format.class", "io.confluent.connect.s3.format.avro.AvroFormat"),
        (S3, "s3.sse.customer.key", SECRET),
        (HTTP, "regex.patterns", "[0-9]{16}"),
        (HTTP, "http.api.url", "https://example.com/${key}"),
        *(
            (config | {"transforms": "m"}, "transforms.m.type", SMT + "MaskField$Value")
            for config in (DEBEZIUM, TAIL, FILE, JDBC, S3, HTTP)
        ),
    ],
)
def test_connector_stays_rather_than_lose_a_rule(convert, config, key, value):
    result = convert(config | {key: value})
    assert (result.code, result.names) == (7, [])
    assert f"c stays on Kafka Connect\n  {key.replace(SECRET, 'SALT')}: " in result.messages


def test_differences_exit_with_7(convert):
    assert convert(TAIL).code == convert(JDBC).code == convert(HTTP).code == 0
    plain = convert(DEBEZIUM | {"task.class": "a.B"})
    assert (plain.code, "note: NULL stays" in plain.messages) == (0, True)
    chosen = DEBEZIUM | {"value.converter.replace.null.with.default": True}
    for config, message in ((chosen, "NULL stays"), (S3, "folders of files"), (BARE, "--worker")):
        result = convert(config, "-o", "table")
        assert (result.code, result.names) == (7, ["c"])
        assert message in result.messages


def test_filters_select_what_debezium_selected(convert):
    filters = {
        "schema.include.list": "^sales$,hr",
        "table.whitelist": r".*\.orders,hr.t\d{1\,2}",
        "column.blacklist": r".*\.CARD",
    }
    settings = convert(DEBEZIUM | filters).settings
    tables = ["sales.Orders", "hr.t12", "hr.t123", "sales2.orders", "public.orders", "sales.x"]
    assert list(filter(settings.captures, tables)) == tables[:2]
    assert list(filter(settings.includes, ["hr.t1.card", "hr.t1.cards"])) == ["hr.t1.cards"]


def test_topics_keep_their_names(convert):
    assert convert(DEBEZIUM | ROUTE).options.renamed("shop.public.orders") == "shop_orders"
    routed = OUTBOX | {"transforms.o.route.topic.replacement": "${routedByValue}.events"}
    assert convert(routed).options.renamed("outbox.event.Order") == "Order.events"


def test_converter_options_come_from_where_its_class_is_set(convert, tmp_path):
    worker = "".join(f"{key}={name}\n{key}.schemas.enable=false\n" for key, name in JSON.items())
    (tmp_path / "worker").write_text(worker)
    config = BARE | {"key.converter": JSON_CONVERTER, "value.converter.schemas.enable": True}
    settings = convert(config, "--worker", "worker").settings
    assert (settings.key_schemas, settings.value_schemas) == (True, False)
    (tmp_path / "worker").write_text(worker + "producer.interceptor.classes=a.Encrypt")
    assert not convert(config, "--worker", "worker").names


def test_set_replaces_and_removes_keys(convert):
    result = convert(TAIL | {"my.note": "x"}, "--set", "my.note=", "--set", "topic=other")
    assert (result.code, result.settings.topic) == (0, "other")
    assert result.fates["my.note"] == "overridden"


def test_formats_give_equal_settings(convert):
    named = {"name": "c", "config": DEBEZIUM}
    for text in (
        "\ufeffname=c\r\n" + "".join(f"{key} = {value}\r\n" for key, value in DEBEZIUM.items()),
        json.dumps(named, indent="\t"),
        json.dumps({"c": {"info": named, "status": {}}}),
    ):
        assert convert(text).settings == convert(DEBEZIUM).settings
    head = {"apiVersion": "kafka.strimzi.io/v1beta2", "metadata": {"name": "c"}}
    spec = {"class": BARE["connector.class"], "config": BARE | {"connector.class": None}}
    resources = [head | {"kind": "KafkaConnect"}, head | {"kind": "KafkaConnector", "spec": spec}]
    strimzi = convert(yaml.safe_dump_all(resources), "--worker", "input")
    assert strimzi.settings == convert(DEBEZIUM).settings


def test_names_and_variables_stay_distinct(convert):
    result = convert(json.dumps([{"name": it, "config": JDBC} for it in ("a b", "a-b", "a.b")]))
    assert result.names == ["a-b-2", "a-b", "a.b"]
    assert len(set(re.findall(r"set (\w+) to", result.messages))) == 3
    assert re.findall(r"group offsets (.*) -o", result.messages) == ["'connect-a b'"]


def test_connectors_that_are_converted_one_by_one_get_distinct_names(convert):
    assert convert(json.dumps(DEBEZIUM)).names == ["input"]
    assert convert(DEBEZIUM | {"name": "订单"}).names != convert(DEBEZIUM | {"name": "客户"}).names


@pytest.mark.parametrize("text", ["", "{", "[1]", "<a/>", "a.b=c", '{"config": 1}', "[\n" * 2000])
def test_other_files_are_refused(convert, text):
    result = convert(text)
    assert (result.code, result.names) == (1, [])
    assert "streambus-migrate: input" in result.messages


def test_odd_values_give_a_valid_file_or_none(convert):
    print("seed", seed := 52)
    chance = random.Random(seed)
    odd = [None, "", ",", "-1", "a b", "é\n", "(", "\\", "${a:b}", "{x}", "..", "\ud83d", "x" * 300]
    for _ in range(100):
        config = chance.choice([DEBEZIUM | ROUTE, OUTBOX, TAIL, FILE, JDBC | ROUTE, S3, HTTP])
        print(change := {chance.choice([*config, "name"]): chance.choice(odd)})
        assert convert(config | change).code in (0, 1, 7)


@pytest.fixture
def worker():
    """Serves the responses of a worker with one stopped Debezium connector."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200 if self.path in responses else 401)
            self.end_headers()
            self.wfile.write(json.dumps(responses.get(self.path)).encode())

    offset = {"lsn_proc": 24, "txId": 7, "transaction_id": None}
    status = {"connector": {"state": "STOPPED"}, "tasks": []}
    offsets = [
        {"partition": {"server": "former"}, "offset": {"lsn_proc": 1}},
        {"partition": {"server": "shop"}, "offset": offset},
    ]
    responses = {
        "/connectors": ["c"],
        "/connectors/c/config": DEBEZIUM,
        "/connectors/c/status": status,
        "/connectors/c/offsets": {"offsets": offsets},
    }
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"http://admin:{SECRET}@127.0.0.1:{server.server_port}"
        yield SimpleNamespace(url=url, offset=offset, status=status, responses=responses)
        server.shutdown()


def test_sink_takes_the_offsets_of_its_topics(convert, worker):
    worker.responses["/connectors/c/config"] = HTTP | {"consumer.override.group.id": "other"}
    assert not convert(worker.url, "--positions").names
    worker.responses["/connectors/c/offsets"]["offsets"] = [
        {"partition": {"kafka_topic": topic, "kafka_partition": 2}, "offset": {"kafka_offset": 7}}
        for topic in ("orders", "former")
    ]
    result = convert(worker.url, "--positions")
    assert (result.code, result.options.initial_position) == (0, {"orders": {"2": 7}})


def test_position_is_the_offset_of_the_current_prefix(convert, worker):
    position = convert(worker.url, "--positions").options.initial_position
    assert position == {"debezium": {"lsn_proc": 24, "txId": 7}}
    assert convert(worker.url + "/connectors/").options.initial_position is None


@pytest.mark.parametrize(
    ("part", "change", "message"),
    [
        ("status", {"connector": {"state": "PAUSED"}}, "not stopped"),
        ("status", {"tasks": [{"state": "RUNNING"}]}, "not stopped"),
        ("offset", {"snapshot": "INITIAL", "snapshot_completed": False}, "unfinished"),
        ("offset", {"snapshot": True, "last_snapshot_record": False}, "unfinished"),
        ("offset", {"incremental_snapshot_collections": "[…]"}, "unfinished"),
        ("responses", {"/connectors/c/offsets": {"offsets": []}}, "has none"),
        ("responses", {"/connectors/c/config": BARE}, "pass --worker"),
        ("responses", {"/connectors/c/config": DEBEZIUM | {"plugin.name": None}}, "pgoutput"),
        ("responses", {"/connectors/c/status": []}, "does not respond as a worker"),
        ("responses", {"/connectors": ["locked"]}, "401"),
    ],
)
def test_unsafe_positions_are_refused(convert, worker, part, change, message):
    """debezium/debezium#6884: an incremental snapshot's progress is part of the offset."""
    getattr(worker, part).update(change)
    result = convert(worker.url, "--positions")
    assert result.code
    assert not result.names
    assert message in result.messages


@pytest.mark.parametrize("arguments", ["--positions", "--name=other", "--set=x", "--output=json"])
def test_wrong_usage(convert, arguments):
    result = convert(TAIL, arguments)
    assert (result.code, result.names) == (2, [])


def test_webhook_retries_become_attempts_only_with_dead_letters(convert):
    config = HTTP | {"max.retries": "4"}
    assert convert(config | {"errors.tolerance": "all"}).settings.attempts == 5
    result = convert(config)
    assert (result.settings.attempts, result.fates["max.retries"]) == (None, "not supported")
