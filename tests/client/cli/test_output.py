"""Formatting of command output."""

from __future__ import annotations

from streambus_client._cli._output import (
    drop_empty_columns,
    format_setting,
    table_lines,
    to_json_value,
)

ROWS = [
    {"node_id": 1, "host": "127.0.0.1", "rack": None, "voter": True, "replicas": (1, 2)},
    {"node_id": 12, "host": "b", "rack": "north", "voter": False, "replicas": ()},
]


def test_table_is_aligned_without_trailing_spaces() -> None:
    assert table_lines(ROWS, None) == [
        "NODE_ID  HOST       RACK   VOTER  REPLICAS",
        "      1  127.0.0.1  -        yes  1,2",
        "     12  b          north     no  -",
    ]
    assert table_lines(ROWS, 42) == table_lines(ROWS, None), "it fits to the column"


def test_wide_table_becomes_blocks_without_splitting_words() -> None:
    assert table_lines(ROWS, 41) == [
        "NODE_ID   1",
        "HOST      127.0.0.1",
        "RACK      -",
        "VOTER     yes",
        "REPLICAS  1,2",
        "",
        "NODE_ID   12",
        "HOST      b",
        "RACK      north",
        "VOTER     no",
        "REPLICAS  -",
    ]


def test_special_value_minus_one_is_explained() -> None:
    assert format_setting("retention_bytes", "-1") == "-1 (no limit)"
    assert format_setting("retention_bytes", "1") == "1"
    assert format_setting("default_partitions", "-1") == "-1"


def test_uninformative_columns_are_omitted() -> None:
    rows = [{"a": 1, "b": None, "c": None}, {"a": 2, "b": None, "c": 0}]
    assert drop_empty_columns(rows) == [{"a": 1, "c": None}, {"a": 2, "c": 0}]


def test_machine_output_has_numbers_and_booleans() -> None:
    assert [to_json_value(each) for each in ("60000", "-1", "true", "delete", "1.5", "-")] == [
        60000,
        -1,
        True,
        "delete",
        "1.5",
        "-",
    ]
