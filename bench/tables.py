"""Copy the figures of ``bench/results`` into the docs: ``python -m bench.tables [SUITE ...]``.

With suite names, print their complete results instead, with the targets that the docs omit.

``<!-- table SUITE -->`` marks a table; ``<!-- table SUITE targets -->`` limits it to measurements
that have a target. ``<!--= SUITE | WHAT | BASELINE | FIELD -->`` marks one figure. An empty
BASELINE matches any row, and FIELD is ``figure``, ``baseline`` or ``ratio``. That mark must not
begin a line, which Markdown would treat as HTML.
"""

from __future__ import annotations

import argparse
import json
import re
from typing import TYPE_CHECKING, Any

from bench.capacity import render_calibration, render_plan
from bench.chart import headline, kafka_comparison, throughput, workloads
from bench.report import BENCH, PLOTS, RESULTS, format_number
from bench.workloads.results import from_rows
from bench.workloads.tables import markdown

if TYPE_CHECKING:
    from pathlib import Path

RESULT_PAGES = sorted((BENCH.parent / "docs/benchmarks").glob("*.md"))
PAGES = (
    *RESULT_PAGES,
    BENCH.parent / "README.md",
    BENCH.parent / "docs/operations/capacity.md",
)
CHARTS = {
    PLOTS / "headline.svg": ("workloads", headline),
    PLOTS / "workloads.svg": ("workloads", workloads),
    PLOTS / "throughput.svg": ("client", throughput),
    PLOTS / "beside-kafka.svg": ("programs", kafka_comparison),
}
_OVERLOADED_LOAD_PER_CORE = 2
"""A benchmark's own clients and servers stay below this load average."""
_OVERLOADED = "† Measured on an overloaded machine: times, rates and their ratios are unreliable."
_INLINE = re.compile(
    r"(<!--= (\w+) \| ([^|]+) \| ([^|]*?) ?\| (figure|baseline|ratio) -->).*?(<!--/-->)"
)
_MARKED = re.compile(r"(<!-- table (\w+)( targets)? -->\n).*?(<!-- end -->)", re.DOTALL)
_CAPACITY = re.compile(r"(\$ hatch run capacity ([^\n]*)\n).*?(?=```)", re.DOTALL)


def fill_page(text: str) -> str:
    """Fill every table and figure of a page from the results; a suite without results says so."""
    text = _MARKED.sub(
        lambda match: f"{match[1]}{_summary(match[2], targets_only=bool(match[3]))}\n{match[4]}",
        text,
    )
    text = _CAPACITY.sub(lambda match: match[1] + render_plan(match[2].split()), text)
    return _INLINE.sub(
        lambda match: f"{match[1]}{_inline_figure(*match.groups()[1:5])}{match[6]}", text
    )


def _inline_figure(suite: str, what: str, baseline: str, field: str) -> str:
    """Format one figure for a sentence, with two significant digits."""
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


def details(suite: str) -> str:
    """Return every result of a suite, with the date, machine and options of each part."""
    content = json.loads((RESULTS / f"{suite}.json").read_text(encoding="utf-8"))
    runs = [
        f"- {part}: {_describe_run(run)}"
        for part, run in content.get("parts", {suite: content}).items()
    ]
    return "\n".join([*runs, "", _table(content["rows"], verdicts=True)])


def _summary(suite: str, *, targets_only: bool) -> str:
    path = RESULTS / f"{suite}.json"
    if not path.exists():
        return "Not measured yet."
    content = json.loads(path.read_text(encoding="utf-8"))
    loads: dict[str, set[float]] = {}
    for run in content.get("parts", {"": content}).values():
        loads.setdefault(_machine(run["machine"]), set()).add(run["machine"]["load_average_1_min"])
    machines = [
        f"{machine}, load {' to '.join(map(str, sorted({min(each), max(each)})))}."
        for machine, each in loads.items()
    ]
    if suite == "workloads":  # four systems side by side, not a figure and its baseline
        return "\n".join([*machines, "", markdown(from_rows(content["rows"]), verdicts=False)])
    if suite == "capacity":
        return "\n".join([*machines, "", render_calibration(content["rows"])])
    targeted = {(row["what"], row["figure"]) for row in content["rows"] if row["target"]}
    rows = [
        {**row, "overloaded": _is_overloaded(content, row)}
        for row in content["rows"]
        if not targets_only or (row["what"], row["figure"]) in targeted
    ]
    footnote = ["", _OVERLOADED] if any(row["overloaded"] for row in rows) else []
    return "\n".join([*machines, "", _table(rows, verdicts=False), *footnote])


def _is_overloaded(content: dict[str, Any], row: dict[str, Any]) -> bool:
    """Whether other programs saturated the machine when the row's run began."""
    machine = content.get("parts", {}).get(row.get("part"), content)["machine"]
    return bool(machine["load_average_1_min"] > _OVERLOADED_LOAD_PER_CORE * machine["cores"])


def _table(rows: list[dict[str, Any]], *, verdicts: bool) -> str:
    """Return one line per measurement with all its baselines; ``verdicts`` adds the targets."""
    measurements: dict[tuple[str, float], list[dict[str, Any]]] = {}
    for row in rows:
        shown = row if verdicts else {**row, "target": None}
        measurements.setdefault((row["what"], row["figure"]), []).append(shown)
    head = ["| Measurement | Result | Compared with |", "|---|---:|---|"]
    return "\n".join([*head, *map(_line, measurements.values())])


def _machine(machine: dict[str, Any]) -> str:
    return "{cpu}, {cores} cores, {implementation} {python}".format_map(machine)


def _describe_run(run: dict[str, Any]) -> str:
    """When, where and how a run, or a part of one, was measured."""
    machine = run["machine"]
    options = ", ".join(f"{name} {value}" for name, value in run["options"].items())
    load = machine.get("load_average_1_min", "?")
    day = run["measured_at"][:10]
    return f"Measured {day} on {_machine(machine)}, load {load} at the start; {options}."


def _line(rows: list[dict[str, Any]]) -> str:
    first = rows[0]
    notes = "; ".join(dict.fromkeys(row["note"] for row in rows if row["note"]))
    cells = (
        f"{first['what']} ({notes})" if notes else first["what"],
        f"{format_number(first['figure'])} {first['unit']}" + " †" * first.get("overloaded", False),
        "; ".join(filter(None, map(_comparison, rows))),
    )
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"


def _comparison(row: dict[str, Any]) -> str:
    words = []
    if row["baseline_name"]:
        words.append(f"{row['baseline_name']} {format_number(row['baseline'])}")
    if row["ratio"] is not None:
        words.append(f"({float(format(row['ratio'], '.3g')):,g}×)")
    if row["target"]:
        verdict = {True: "meets", False: "**misses**", None: "target"}[row["met"]]
        words.append(f"{verdict} {row['target'].replace(' ×', '×')}")
    return " ".join(words)


def write() -> None:
    """Write the recorded figures into the documents."""
    for page in PAGES:
        page.write_text(fill_page(page.read_text(encoding="utf-8")), encoding="utf-8")
    for path in CHARTS:
        path.write_text(chart(path), encoding="utf-8")


def main() -> None:
    """Print the named suites, or update the docs if none is named."""
    parser = argparse.ArgumentParser(description="Print recorded results, or update the docs.")
    parser.add_argument("suites", nargs="*", metavar="SUITE")
    suites = parser.parse_args().suites
    for suite in suites:
        if not (RESULTS / f"{suite}.json").exists():
            parser.error(f"no results are recorded for {suite!r}")
        print(details(suite))
    if not suites:
        write()


if __name__ == "__main__":
    main()
