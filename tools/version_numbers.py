"""The version number that all distributions share, and every hand-written file that states it."""

from __future__ import annotations

import re
import runpy
from typing import TYPE_CHECKING

from tools import ROOT

if TYPE_CHECKING:
    from pathlib import Path

_NUMBER = r"(?:0|[1-9][0-9]*)"
VERSION = rf"{_NUMBER}\.{_NUMBER}\.{_NUMBER}(?:\.dev{_NUMBER})?"


def current() -> str:
    """The version of this source tree."""
    file = ROOT / "packages/streambus-broker/src/streambus_broker/_version.py"
    return runpy.run_path(str(file))["__version__"]


def semver(version: str) -> str:
    """The version as Helm requires it."""
    return version.replace(".dev", "-dev.")


def sibling_range(version: str) -> str:
    """The versions of its siblings that a distribution works with.

    A release accepts all later ones, which keep the names in its ``siblings.json``. No snapshot has
    the names that a development version uses, so it accepts only its own version.
    """
    return f"=={version}" if "dev" in version else f">={version}"


def changes(version: str) -> dict[Path, str]:
    """The new text of each file that states another version."""
    sibling = r'("streambus-\w+(?:\[\w+\])?)[=>]=[^"]+'
    image_or_wheel = rf"(\bstreambus(?:-operator)?[:-]){VERSION}"
    rules = [
        ("packages/*/src/*/_version.py", r'(__version__ = ")[^"]+', version),
        ("packages/*/pyproject.toml", sibling, sibling_range(version)),
        ("deploy/operator/pyproject.toml", sibling, f"=={version}"),
        ("deploy/operator/pyproject.toml", r'(\nversion = ")[^"]+', version),
        ("deploy/operator/**/*.yaml", image_or_wheel, version),
        ("deploy/**/Containerfile", image_or_wheel, version),
        ("docs/**/*.md", image_or_wheel, version),
        ("README.md", image_or_wheel, version),
    ]
    changed: dict[Path, str] = {}
    for files, pattern, value in rules:
        for file in ROOT.glob(files):
            before = changed.get(file) or file.read_text("utf-8")
            if (after := re.sub(pattern, rf"\g<1>{value}", before)) != before:
                changed[file] = after
    return changed
