"""Plain text, such as the lines of the `tail` source, in the `files` and `delta` sinks."""

import re

import pytest

from streambus_connect import Position
from streambus_connect.errors import ConfigError, InvalidRecordError
from tests.connect.commands import rows
from tests.connect.lake.lakes import KINDS, WHERE, Lake, batch

TAIL = {"type": "tail", "paths": ["app.log"], "topic": "t"}


def settings_of(remedy):
    return dict(re.findall(r'(\w+) = "(\w+)"', remedy))


def check(pipeline, source, sink, code=0):
    sinks = {"out": KINDS["parquet"] | {"topics": ["t"]} | sink}
    file = pipeline.file("both", sources={"in": TAIL | source}, sinks=sinks)
    return rows(pipeline, "check", file, code=code)


def test_log_lines_reach_parquet_by_the_remedy_of_check_and_of_the_error(pipeline):
    lines = ["GET / 200", "", "[error] größer", "127.0.0.1 - -"]
    (pipeline.folder / "app.log").write_text("\n".join([*lines, ""]), encoding="utf-8")
    [finding] = check(pipeline, {}, {}, code=8)  # the topic does not exist yet
    assert "not a JSON object" in finding["problem"]
    assert check(pipeline, {"multiline_start": "^GET"}, {}, code=8) == [finding]
    pipeline.start(pipeline.source(**TAIL)).wait_for_records(4)
    running = pipeline.start(Lake(pipeline.folder, "parquet").file)
    assert running.wait_for("failed").remedy.startswith(finding["remedy"])
    running.stop()
    assert check(pipeline, {}, {}, code=8) == [finding]

    settings = settings_of(finding["remedy"])
    assert check(pipeline, {}, settings) == []
    lake = Lake(pipeline.folder, "parquet", **settings)
    pipeline.start(lake.file).wait_for_records(4)
    assert lake.rows() == [{"line": each} for each in lines]


def test_check_accepts_files_of_json(pipeline):
    for text, source in (('{"a": 1}\n', {}), ('{\n"a": 1\n}\n', {"multiline_end": "^}"})):
        (pipeline.folder / "app.log").write_text(text)
        assert check(pipeline, source, {}) == []


def test_check_passes_if_the_text_becomes_dead_letters(pipeline):
    (pipeline.folder / "app.log").write_text("starting\n" * 20 + '{"id": 1}\n')
    settings = {"dead_letters": "dead"}
    assert [each["level"] for each in check(pipeline, {}, settings)] == ["warning"]
    pipeline.start(pipeline.source(**TAIL)).wait_for_records(21)
    lake = Lake(pipeline.folder, "parquet", **settings)
    pipeline.start(lake.file).wait_for_records(1)
    assert lake.rows() == [{"id": 1}]


def test_check_passes_if_the_sink_starts_after_the_text(pipeline):
    (pipeline.folder / "app.log").touch()
    pipeline.produce("t", [b"text"], partition=0)
    [finding] = check(pipeline, {}, {"initial_position": {"t": {"0": 1}}})
    pipeline.admin.reset_group("connect-out", {WHERE: 1})
    assert check(pipeline, {}, {}) == [finding]


def test_check_gives_no_unread_lines_to_a_sql_sink(pipeline, database):
    database.execute("create table t (id int primary key)")
    (pipeline.folder / "app.log").write_text('{"id": 1, "skipped": 1}\n')
    sink = {"type": "sql", "url": database.url, "mode": "insert", "topics": ["t"]}
    file = pipeline.file("both", sources={"in": TAIL}, sinks={"out": sink})
    assert rows(pipeline, "check", file) == []


def test_check_only_warns_of_stray_or_skipped_text(tmp_path):
    sink = Lake(tmp_path, "parquet").sink()
    assert [each.is_error for each in sink.check([batch([b"text", {"id": 1}])])] == [False]
    sink.reset({}, {WHERE: Position(1)})
    assert [each.is_error for each in sink.check([batch([b"text"])])] == [False]


def test_remedy_for_a_line_break_keeps_the_record_whole(tmp_path):
    [finding] = Lake(tmp_path, "jsonl", format="lines").sink().check([batch([b"a\nb"])])
    lake = Lake(tmp_path, "jsonl", **settings_of(finding.remedy))
    lake.write(b"a\nb")
    assert lake.rows() == [{"line": "a\nb"}]


@pytest.mark.parametrize("metadata", [[], ["offset"]])
@pytest.mark.parametrize("kind", KINDS)
def test_text_is_never_parsed(tmp_path, kind, metadata):
    lake = Lake(tmp_path, kind, text_column="line", metadata=metadata)
    lines = ["2026-01-01T00:00:00Z", '{"line": "a"}', "null", "1.50", "\0\0\0\0\1a"]
    for each in lines:
        lake.write(each.encode(), None)
    with pytest.raises(InvalidRecordError, match="not UTF-8") as raised:
        lake.write(b"a", b"\xff")
    assert list(raised.value.records) == [("t", 0, 11)]
    assert sorted(row["line"] for row in lake.rows()) == sorted(lines)


def test_unsuitable_settings_are_refused(tmp_path):
    names = [{"text_column": each} for each in ("", "a.b", "_key")]
    for settings in (*names, {"unwrap": True}, {"format": "lines"}, {"mode": "cdc"}):
        kind = "delta" if "mode" in settings else "parquet"
        with pytest.raises(ConfigError, match="text_column"):
            Lake(tmp_path, kind, **{"text_column": "line"} | settings)
