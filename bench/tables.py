"""Copy the figures of ``bench/results``, and defaults, into the docs: ``python -m bench.tables``.

With suite names, print their complete results instead, with the targets and their verdicts.

The text between a mark and its end is generated:

- ``<!-- table NAME -->`` marks one of `bench.published.TABLES`. ``runs`` describes the machine.
  ``age`` says whether the page's figures are current, and every page with figures has it.
- ``<!--= SUITE | WHAT | BASELINE -->`` marks one figure: that of the baseline, or without one that
  of StreamBus. It keeps its text until the suite is recorded. The mark must not begin a line, which
  Markdown would treat as HTML.
- ``<!--= default | NAME -->`` marks the default of a setting, on any page: see `tools.defaults`.
- ``$ hatch run capacity`` in a code block is followed by its output.
"""

from __future__ import annotations

import argparse
import json
import re
from typing import TYPE_CHECKING

from bench import published
from bench.capacity import render_plan
from bench.recorded import Recorded, two_digits
from bench.report import RESULTS, format_number
from bench.setups import ROOT, origin, runs_of
from tools.defaults import describe_default

if TYPE_CHECKING:
    from pathlib import Path

PAGES = (
    ROOT / "README.md",
    *sorted((ROOT / "docs/benchmarks").glob("*.md")),
    ROOT / "docs/operations/capacity.md",
)
"""The pages with measured figures."""
_INLINE = re.compile(r"(<!--= (\w+) \| ([^|>]+?)(?: \| ([^|>]+?))? -->)(.*?)(?=<!--/-->)")
_TABLE = re.compile(r"(<!-- table (?!age)(\w+) -->\n).*?(?=<!-- end -->)", re.DOTALL)
_AGE = re.compile(r"(<!-- table age -->\n).*?(?=<!-- end -->)", re.DOTALL)
_CAPACITY = re.compile(r"(\$ hatch run capacity ((?:.*\\\n)*.*)\n)[^`]*")
_SERVERS = re.compile(r"(?<=<!-- servers -->).*?(?=<!--/-->)")


def fill_page(text: str, directory: Path = RESULTS) -> str:
    """Fill every mark of a page from the results.

    Raises:
        LookupError: A mark names an unknown setting, or a figure that its recorded suite lacks.
    """
    results = Recorded(directory)

    def table(match: re.Match[str]) -> str:
        name = match[2]
        block = results.describe_runs() if name == "runs" else published.render(name, results)
        return f"{match[1]}{block}\n"

    def inline(match: re.Match[str]) -> str:
        mark, suite, what, baseline, before = match.groups("")
        if suite == "default":
            return mark + describe_default(what)
        if (value := results.figure(suite, what, baseline)) is not None:
            return mark + two_digits(value)
        if (directory / f"{suite}.json").exists():
            raise LookupError(f"the results have no figure for {mark}")
        return mark + before

    def plan(match: re.Match[str]) -> str:
        return match[1] + render_plan(match[2].replace("\\", "").split(), results)

    text = _CAPACITY.sub(plan, _INLINE.sub(inline, _TABLE.sub(table, text)))
    text = _SERVERS.sub(lambda _: results.option("peers", "servers"), text)
    return _AGE.sub(lambda match: f"{match[1]}{results.describe_age()}\n", text)


def details(suite: str) -> str:
    """Return every result of a suite, below the run of its part."""
    content, lines = json.loads((RESULTS / f"{suite}.json").read_bytes()), []
    for part, run in runs_of(content).items():
        commit, setup = origin(run)
        lines.append(f"{part or suite}: {run['measured_at']}, {commit}, {setup}, {run['options']}")
        for row in (row for row in content["rows"] if row.get("part", "") == part):
            line = f"  {row['what']}: {format_number(row['figure'])} {row['unit']}"
            if row["ratio"] is not None:
                line += f", {format_number(row['ratio'])} × {row['baseline_name']}"
            if row["met"] is not None:
                line += f", {'meets' if row['met'] else 'MISSES'} {row['target']}"
            lines.append(f"{line} ({row['note']})" if row["note"] else line)
    return "\n".join(lines)


def marked_pages() -> list[Path]:
    """Return the pages with measured figures or defaults."""
    pages = (ROOT / "docs").rglob("*.md")
    with_marks = (page for page in pages if _INLINE.search(page.read_text(encoding="utf-8")))
    return sorted({*PAGES, *with_marks})


def write() -> None:
    """Write the recorded figures and the defaults into the documents."""
    for page in marked_pages():
        page.write_text(fill_page(page.read_text(encoding="utf-8")), encoding="utf-8")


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
