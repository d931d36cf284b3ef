"""Prepare a release, or begin the next one: ``hatch run release 0.8.0``, then ``0.9.0.dev0``.

Both set the version everywhere. A release also dates the changelog, and stores its sample data, its
public surface and the names that its packages import from each other in ``tests/releases/VERSION``.
Nothing is committed, and a failure changes no file.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
from datetime import UTC, datetime

from packaging.version import Version

from streambus_broker.config.features import Feature
from streambus_broker.config.scoped import SETTING_LEVELS
from streambus_broker.controller.commands import LEVEL_MAX, LEVEL_MIN, introduced_in
from tests.releases import archive, new_names, recording
from tools import ROOT, chart_files, version_numbers, versions_document

CHANGELOG = ROOT / "CHANGELOG.md"
UNRELEASED = "\n## Unreleased\n"


def changelog_for(text: str, version: str, date: str) -> str:
    """Date the unreleased section for a release, or open one for a development version."""
    if "dev" in version:
        return text if UNRELEASED in text else text.replace("\n## ", f"{UNRELEASED}\n## ", 1)
    if "\n- " not in text.partition(UNRELEASED)[2].partition("\n## ")[0]:
        sys.exit("CHANGELOG.md lists nothing under `## Unreleased`")
    return text.replace(UNRELEASED, f"\n## {version} - {date}\n")


def level_sizes() -> list[list[int]]:
    """For each level from 1, the number of its features, commands and fields, and settings."""
    features, settings = [each.level for each in Feature], list(SETTING_LEVELS.values())
    return [
        [features.count(level), len(introduced_in(level)), settings.count(level)]
        for level in range(1, LEVEL_MAX + 1)
    ]


def prepare(version: str) -> None:
    """Write all files of a version, or exit with the reason."""
    releases = json.loads(versions_document.RELEASES.read_text("utf-8"))
    if not re.fullmatch(version_numbers.VERSION, version):
        sys.exit(f"{version!r} is not a version such as 1.2.0 or 1.3.0.dev0")
    if Version(version) <= Version(latest := releases[0]["version"]):
        sys.exit(f"{version} is not later than the last release, {latest}")
    if (folder := archive.FOLDER / version).exists():
        sys.exit(f"{folder} exists already")

    is_release, date = "dev" not in version, datetime.now(UTC).date().isoformat()
    texts = version_numbers.changes(version)
    texts[CHANGELOG] = changelog_for(CHANGELOG.read_text("utf-8"), version, date)
    if is_release:
        levels = {"levels": [LEVEL_MIN, LEVEL_MAX], "level_sizes": level_sizes()}
        releases.insert(0, {"version": version, "date": date, **levels})
        texts[versions_document.RELEASES] = "[\n" + ",\n".join(map(json.dumps, releases)) + "\n]\n"
    generated = [versions_document.DOCUMENT, *map(chart_files.FOLDER.joinpath, chart_files.files())]
    before = {file: file.read_bytes() for file in [*texts, *generated, new_names.FILE]}
    try:
        for file, text in texts.items():
            file.write_text(text, "utf-8")
        # New processes, because this one has imported the former version.
        sources = {"PYTHONPATH": os.pathsep.join(map(str, ROOT.glob("packages/*/src")))}
        for tool in (chart_files, versions_document):
            command = [sys.executable, "-m", tool.__name__]
            subprocess.run(command, cwd=ROOT, env=os.environ | sources, check=True)
        if is_release:
            recording.record(folder)
            new_names.clear_public()
    except BaseException:
        for file, content in before.items():
            file.write_bytes(content)
        shutil.rmtree(folder, ignore_errors=True)
        raise
    print(f"prepared {version}: review the changes, and commit them together")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="release", description=__doc__)
    parser.add_argument("version")
    os.environ.pop("PYTHONPATH", None)  # it would replace the installed code in child processes
    prepare(parser.parse_args().version)
