"""Put the figures of ``bench/results`` into the documents: ``python -m bench.tables``.

Words are written by hand. Tables stand between two marks and are made from the JSON of the last
run. So are single figures within a sentence: ``<!--= SUITE | WHAT | BASELINE | FIELD -->``. An
empty BASELINE takes any row and FIELD is ``figure``, ``baseline`` or ``ratio``. (A line that began
with such a mark would be HTML, and no part of its paragraph.) No figure is ever typed. Within a
table the mark has ``¦``, because ``|`` would end the cell. The charts of the first page are drawn,
too.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

from bench.capacity import answer
from bench.chart import beside_kafka, throughput
from bench.report import BENCH, PLOTS, RESULTS, number

if TYPE_CHECKING:
    from pathlib import Path

RESULT_PAGES = sorted((BENCH.parent / "docs/benchmarks").glob("*.md"))
PAGES = (
    *RESULT_PAGES,
    BENCH.parent / "README.md",
    BENCH.parent / "docs" / "faq.md",
    BENCH.parent / "docs/operations/capacity.md",
    BENCH.parent / "docs/libraries/coming-from-plyvel-lmdb-or-shelve.md",
)
CHARTS = {
    PLOTS / "throughput.svg": ("client", throughput),
    PLOTS / "beside-kafka.svg": ("programs", beside_kafka),
}
_INLINE = re.compile(
    r"(<!--= (\w+) [|¦] ([^|¦]+) [|¦] ([^|¦]*?) ?[|¦] (figure|baseline|ratio) -->).*?(<!--/-->)"
)
_MARKED = re.compile(r"(<!-- table (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
_CAPACITY = re.compile(r"(\$ hatch run capacity ([^\n]*)\n).*?(?=```)", re.DOTALL)


def filled(text: str) -> str:
    """Fill every table and figure of a page from the results; a suite without results says so."""
    text = _MARKED.sub(lambda match: f"{match[1]}{_table(match[2])}\n{match[3]}", text)
    text = _CAPACITY.sub(lambda match: match[1] + answer(match[2].split()), text)
    return _INLINE.sub(lambda match: f"{match[1]}{_single(*match.groups()[1:5])}{match[6]}", text)


def _single(suite: str, what: str, baseline: str, field: str) -> str:
    """One figure, for a sentence: two digits of it count."""
    rows = json.loads((RESULTS / f"{suite}.json").read_text(encoding="utf-8"))["rows"]
    value = next(
        row[field]
        for row in rows
        if row["what"] == what and (not baseline or row["baseline_name"] == baseline)
    )
    if value >= 1e6:
        return f"{value / 1e6:.1f} million"
    return f"{float(f'{value:.2g}'):,g}"


def chart(path: Path) -> str:
    """Draw one of `CHARTS` from the results."""
    suite, draw = CHARTS[path]
    return draw(json.loads((RESULTS / f"{suite}.json").read_text(encoding="utf-8")))


def _table(suite: str) -> str:
    path = RESULTS / f"{suite}.json"
    if not path.exists():
        return "Not measured yet."
    content = json.loads(path.read_text(encoding="utf-8"))
    runs: dict[str, list[str]] = {}  # the parts, by the description of their run
    for part, run in content.get("parts", {"": content}).items():
        runs.setdefault(_run(run), []).append(part)
    lines = [
        *(f"- {', '.join(parts)}: {run}" if parts[0] else run for run, parts in runs.items()),
        "",
        "| what | figure | baseline | ratio | target | |",
        "|---|---:|---:|---:|---:|---|",
        *map(_row, content["rows"]),
    ]
    return "\n".join(lines)


def _run(run: dict[str, Any]) -> str:
    """When, where and how a run, or a part of one, was measured."""
    machine = run["machine"]
    options = ", ".join(f"{name} {value}" for name, value in run["options"].items())
    where = f"{machine['cpu']}, {machine['cores']} cores, {machine['implementation']}"
    load = machine.get("load_average_1_min", "?")
    day = run["measured_at"][:10]
    return f"Measured {day} on {where} {machine['python']}, load {load} at the start; {options}."


def _row(row: dict[str, Any]) -> str:
    what = f"{row['what']} ({row['note']})" if row["note"] else row["what"]
    baseline = f"{row['baseline_name']} {number(row['baseline'])}" if row["baseline_name"] else ""
    ratio = "" if row["ratio"] is None else f"{number(row['ratio'])} ×"
    verdict = {True: "met", False: "**missed**", None: ""}[row["met"]]
    cells = (what, f"{number(row['figure'])} {row['unit']}", baseline, ratio, row["target"] or "")
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in (*cells, verdict)) + " |"


def write() -> None:
    """Put the figures that are kept into the documents."""
    for page in PAGES:
        page.write_text(filled(page.read_text(encoding="utf-8")), encoding="utf-8")
    for path in CHARTS:
        path.write_text(chart(path), encoding="utf-8")


if __name__ == "__main__":
    write()
