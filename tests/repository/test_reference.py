"""The API reference covers every public name and builds without warnings."""

from __future__ import annotations

import importlib
import inspect
import re
import subprocess
import sys
from enum import Enum
from typing import TYPE_CHECKING

import pytest

from tests.repository.conftest import ROOT
from tools.reference import MODULES

if TYPE_CHECKING:
    from pathlib import Path

pytest.importorskip("pdoc", reason="hatch's environments have it; `pip install pdoc` elsewhere")


@pytest.fixture(scope="module")
def pages(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The reference, built once."""
    folder = tmp_path_factory.mktemp("reference")
    done = subprocess.run(
        [sys.executable, "-m", "tools.reference", str(folder), "--no-search"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    return folder


def members(value: object) -> set[str]:
    """The public methods and attributes of a class of ours, wherever it has them from."""
    if not isinstance(value, type) or issubclass(value, Exception | Enum | tuple):
        return set()
    return {
        f"{value.__name__}.{name}"
        for base in value.__mro__
        if base.__module__.startswith("streambus_")
        for name, member in vars(base).items()
        if not name.startswith("_") and inspect.isfunction(member)
    }


@pytest.mark.parametrize("name", MODULES)
def test_every_public_name_is_documented(name: str, pages: Path) -> None:
    module = importlib.import_module(name)
    public = getattr(module, "__all__", None) or [
        each
        for each, value in vars(module).items()
        if getattr(value, "__module__", None) == name and not each.startswith("_")
    ]
    assert public
    page = (pages / f"{name.replace('.', '/')}.html").read_text(encoding="utf-8")
    listed = set(re.findall(r'id="([\w.]+)"', page))
    assert set(public) - {"__version__"} - listed == set()
    for each in public:
        assert members(getattr(module, each)) - listed == set()


def test_every_public_module_has_a_page() -> None:
    found = set()
    for root in ROOT.glob("packages/*/src/streambus_*"):
        if root.name in {"streambus_broker", "streambus_migrate"}:
            continue  # applications: their modules have no underscores, and are not an API
        found.add(root.name)
        found |= {
            f"{root.name}.{path.stem}"
            for path in root.iterdir()
            if not path.name.startswith("_") and (path.suffix == ".py" or path.is_dir())
        }
    inputs = ROOT.glob("packages/*/src/streambus_client/inputs/[a-z]*.py")  # its root has no names
    found ^= {"streambus_client.inputs", *(f"streambus_client.inputs.{x.stem}" for x in inputs)}
    assert found <= set(MODULES)
