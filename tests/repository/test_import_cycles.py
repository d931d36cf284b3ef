"""No package has an import cycle; type-only and function-level imports count too."""

from graphlib import CycleError, TopologicalSorter

import grimp
import pytest

from tests.repository.conftest import ROOT

PACKAGES = sorted(path.parent.name for path in ROOT.glob("packages/*/src/*/__init__.py"))


def cycle_in(package):
    """Return the modules of one import cycle, or an empty list."""
    graph = grimp.build_graph(package, cache_dir=None)
    imports = {each: graph.find_modules_directly_imported_by(each) for each in graph.modules}
    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        return error.args[1]
    return []


@pytest.mark.parametrize("package", PACKAGES)
def test_package_has_no_import_cycle(package):
    cycle = cycle_in(package)
    assert not cycle, f"{' <- '.join(cycle)}: move the shared part into its own module"


@pytest.mark.parametrize("context", ["def late():", "if TYPE_CHECKING:"])
def test_hidden_cycle_is_detected(tmp_path, monkeypatch, context):
    package = tmp_path / "circular"
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "a.py").write_text("from circular import b\n", encoding="utf-8")
    (package / "b.py").write_text(f"{context}\n    import circular.a\n", encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    assert set(cycle_in("circular")) == {"circular.a", "circular.b"}
