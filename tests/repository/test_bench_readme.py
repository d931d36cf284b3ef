"""The documented benchmark figures match the measured results."""

from __future__ import annotations

import argparse
import json
import re
import sys
from typing import TYPE_CHECKING
from xml.etree import ElementTree as ET

import pytest

from bench.report import RESULTS, Report, Row, Sample
from bench.setups import same_interpreter
from bench.tables import CHARTS, PAGES, RESULT_PAGES, chart, details, fill_page
from tests.repository.conftest import ROOT

if TYPE_CHECKING:
    from pathlib import Path


def test_benchmark_tables_match_results() -> None:
    text = "".join(page.read_text(encoding="utf-8") for page in RESULT_PAGES)
    assert "<!-- table " in text
    assert fill_page(text) == text, "run python -m bench.tables after a benchmark"


def test_details_keep_every_row_and_missed_target() -> None:
    rows = json.loads((RESULTS / "storage.json").read_text(encoding="utf-8"))["rows"]
    short, full = fill_page("<!-- table storage targets -->\n<!-- end -->"), details("storage")
    assert full.count("**misses**") == sum(row["met"] is False for row in rows)
    assert short.count("\n|") < full.count("\n|")
    assert all(row["what"] in full for row in rows)
    assert all(row["what"] in short for row in rows if row["met"] is False)


@pytest.mark.parametrize("page", RESULT_PAGES, ids=lambda page: page.name)
def test_pages_have_no_scorecard(page):
    scorecard = r"[✓✗]|\b(?:meets|misses)\W+[≤≥]|\d+ floors|\bgoals?\b"
    assert not re.findall(scorecard, page.read_text(encoding="utf-8"))


@pytest.mark.parametrize(
    ("change", "caption"),
    [
        ({"cpu": "Other CPU"}, "Other CPU"),
        ({"cores": 64}, "64 cores"),
        ({"python": "3.99.0"}, "3.99.0"),
        ({"optimised": False}, "not optimised"),
        ({"accelerator": False}, "accelerator off"),
        ({"load_average_1_min": 15}, "overloaded"),
    ],
)
def test_a_table_shows_one_setup(change, caption, tmp_path, monkeypatch):
    usual = {"cores": 2, "optimised": True, "accelerator": True, "load_average_1_min": 1}
    for part, facts in (("a", {}), ("b", change), ("c", {"load_average_1_min": 2})):
        report = Report("sample", rows=[Row(part, 2, "ms", sample=Sample((2, 9, 1)), part=part)])
        report.machine.update(usual | facts)
        report.save(tmp_path)
    monkeypatch.setattr("bench.tables.RESULTS", tmp_path)
    blocks = fill_page("<!-- table sample ranges -->\n<!-- end -->").split("\n\n")
    assert [caption in block for block in blocks] == [False, False, True, False]
    parts = [re.findall(r"(\w) \| 2 \[1–9\] ms", table) for table in blocks[1::2]]
    assert parts == [["a", "c"], ["b"]]


def test_a_baseline_on_another_interpreter_is_refused(monkeypatch):
    assert same_interpreter(sys.executable) == sys.executable
    with monkeypatch.context() as patch:
        patch.setattr(sys, "version", "another build")
        with pytest.raises(argparse.ArgumentTypeError, match="same interpreter"):
            same_interpreter(sys.executable)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_inline_figures_match_results(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    assert fill_page(text) == text, "run python -m bench.tables after a benchmark"
    assert not re.search(r"^ *<!--=", text, re.MULTILINE), "a line may not begin with a mark"


@pytest.mark.parametrize("path", CHARTS, ids=lambda path: path.name)
def test_chart_matches_results(path: Path) -> None:
    assert path.read_text(encoding="utf-8") == chart(path), "run python -m bench.tables"
    ET.parse(path)
