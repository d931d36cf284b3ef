"""The documented benchmark figures match the measured results."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING
from xml.etree import ElementTree as ET

import pytest

from bench.report import RESULTS, Report, Row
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
    scorecard = r"[✓✗]|\b(?:meets|misses)\W+[≤≥]|\d+ (?:floors|goals)"
    assert not re.findall(scorecard, page.read_text(encoding="utf-8"))


def test_only_rows_from_an_overloaded_run_are_marked(tmp_path, monkeypatch):
    for part, load in (("quiet", 1.5), ("busy", 15)):
        report = Report("sample", rows=[Row(part, 1, "ms", part=part)])
        report.machine.update(cores=2, load_average_1_min=load)
        report.save(tmp_path)
    monkeypatch.setattr("bench.tables.RESULTS", tmp_path)
    table = fill_page("<!-- table sample -->\n<!-- end -->")
    assert "| quiet | 1 ms |" in table
    assert "| busy | 1 ms † |" in table
    assert "\n† Measured on an overloaded machine" in table


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_inline_figures_match_results(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    assert fill_page(text) == text, "run python -m bench.tables after a benchmark"
    assert not re.search(r"^ *<!--=", text, re.MULTILINE), "a line may not begin with a mark"


@pytest.mark.parametrize("path", CHARTS, ids=lambda path: path.name)
def test_chart_matches_results(path: Path) -> None:
    assert path.read_text(encoding="utf-8") == chart(path), "run python -m bench.tables"
    ET.parse(path)
