"""No module imports itself by way of others. Imports for type checking alone do not count."""

from __future__ import annotations

import linecache
from graphlib import CycleError, TopologicalSorter
from typing import TYPE_CHECKING

import grimp
import pytest

from tests.repository.conftest import ROOT

if TYPE_CHECKING:
    from pathlib import Path

PACKAGES = sorted(path.parent for path in ROOT.glob("packages/*/src/*/__init__.py"))
LOADING_LATE = {"streambus_client", "streambus_protocol"}
"""Here a function may load an optional part that builds on the function's own module."""


def circle_in(package: Path) -> list[str]:
    """The modules of one circle of imports; empty if the package has none."""
    graph = grimp.build_graph(package.name, exclude_type_checking_imports=True, cache_dir=None)
    order: TopologicalSorter[str] = TopologicalSorter()
    for module in graph.modules:
        path = package.parent.joinpath(*module.split("."))
        source = str(path / "__init__.py" if path.is_dir() else path.with_suffix(".py"))
        for imported in graph.find_modules_directly_imported_by(module):
            for detail in graph.get_import_details(importer=module, imported=imported):
                is_late = linecache.getline(source, detail["line_number"]).startswith(" ")
                if not (is_late and package.name in LOADING_LATE):
                    order.add(imported, module)
    try:
        order.prepare()
    except CycleError as error:
        return list(error.args[1])
    return []


@pytest.mark.parametrize("package", PACKAGES, ids=lambda package: package.name)
def test_no_imports_form_a_circle(package: Path) -> None:
    circle = circle_in(package)
    assert not circle, f"{' -> '.join(circle)}: move the shared part into a module of its own"


def test_a_circle_is_noticed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    package = tmp_path / "circular"
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "a.py").write_text("from circular import b\n", encoding="utf-8")
    (package / "b.py").write_text("def late():\n    import circular.a\n", encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    assert set(circle_in(package)) == {"circular.a", "circular.b"}
