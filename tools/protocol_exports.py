"""Write the exports of ``streambus_protocol``: ``python -m tools.protocol_exports``.

The root imports every name without an underscore that a module of ``_messages`` defines. Its other
imports are written by hand, and ``__all__`` lists both kinds. Sources are parsed, not imported, so
a stale root is no obstacle.
"""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1] / "packages/streambus-protocol/src/streambus_protocol/__init__.py"
_GENERATED = re.compile(
    r"^from streambus_protocol\._messages\S+ import (\([^)]*\)|.*)\n|^__all__ = \[[^]]*\]\n",
    re.MULTILINE,
)


def render() -> str:
    """The root module, with its imports and ``__all__`` not yet sorted."""
    source = _GENERATED.sub("", ROOT.read_text(encoding="utf-8"))
    for path in sorted((ROOT.parent / "_messages").glob("*.py")):
        for name in _public_names(path):
            source += f"from streambus_protocol._messages.{path.stem} import {name}\n"
    return f"{source}\n__all__ = {imported_names(source)}\n"


def imported_names(source: str) -> list[str]:
    """The names that a module imports from others, sorted."""
    imports = (node for node in ast.parse(source).body if isinstance(node, ast.ImportFrom))
    return sorted(each.asname or each.name for node in imports for each in node.names)


def _public_names(path: Path) -> list[str]:
    names = []
    for node in ast.parse(path.read_text(encoding="utf-8")).body:
        match node:
            case ast.ClassDef(name) | ast.FunctionDef(name):
                names.append(name)
            case ast.Assign([target]) | ast.AnnAssign(target):
                names += [each.id for each in ast.walk(target) if isinstance(each, ast.Name)]
    return [name for name in names if not name.startswith("_")]


if __name__ == "__main__":
    ROOT.write_text(render(), encoding="utf-8")
    for command in (["check", "--fix", "--select", "I,RUF022"], ["format"]):
        subprocess.run([sys.executable, "-m", "ruff", *command, "--quiet", ROOT], check=True)
