"""``hatch run bench quiet``: quiet partitions on a store 80 ms away, beside release 0.8.0."""

from __future__ import annotations

import argparse
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

from bench.quiet import backups, objects, reads
from bench.quiet.site import RELEASE, THIS
from bench.report import Report
from bench.setups import same_interpreter
from tests.releases.archive import installed

RELEASE_COMMIT = "d3b8c102"
PARTS = {
    "reads": reads.read_rows,
    "search": reads.search_rows,
    "objects": objects.object_rows,
    "backup": backups.first_backup_rows,
    "backup-verify": backups.verify_rows,
    "growth": backups.growth_rows,
}


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench quiet", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="parts to run")
    parser.add_argument(
        "--python", type=same_interpreter, help=f"an interpreter with {RELEASE}; created by default"
    )
    parser.add_argument("--repeats", type=int, default=2, help="rounds of each measurement")
    parser.add_argument("--record", action="store_true", help="save the results for the docs")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a floor is missed")
    options = parser.parse_args(arguments)
    report = Report("quiet", title="Quiet partitions", options={"repeats": options.repeats})
    with tempfile.TemporaryDirectory(prefix="streambus-bench-") as home:
        earlier = options.python or installed(RELEASE_COMMIT, Path(home), extras="[backup]")
        pythons = {THIS: sys.executable, RELEASE: str(earlier)}
        for part in options.only:
            with tempfile.TemporaryDirectory(dir=home) as folder:
                rows = PARTS[part](Path(folder), pythons, options.repeats)
            report.add(*(replace(row, part=part) for row in rows))
    return report.finish(save=options.record, strict=options.strict)
