"""Write the exports of ``streambus_protocol``: ``python -m tools.protocol_exports``.

The root imports every name without an underscore that a module of ``_messages`` defines. Its other
imports are written by hand, and ``__all__`` lists both kinds. A message that only brokers exchange
stays out of ``__all__``, unless a release has promised it. Sources are parsed, not imported, so a
stale root is no obstacle.
"""

from __future__ import annotations

import ast
import json
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1] / "packages/streambus-protocol/src/streambus_protocol/__init__.py"
_RELEASES = Path(__file__).parents[1] / "tests/releases"
_FIRST_KEY_BETWEEN_BROKERS = 100
_GENERATED = re.compile(
    r"^from streambus_protocol\._messages\S+ import (\([^)]*\)|.*)\n|^__all__ = \[[^]]*\]\n",
    re.MULTILINE,
)


def render() -> str:
    """The root module, with its imports and ``__all__`` not yet sorted."""
    source = _GENERATED.sub("", ROOT.read_text(encoding="utf-8"))
    paths = sorted((ROOT.parent / "_messages").glob("*.py"))
    modules = {path.stem: definitions_in(path.read_text(encoding="utf-8")) for path in paths}
    definitions = {name: node for module in modules.values() for name, node in module.items()}
    hidden = between_brokers(definitions) - _released_names()
    for module, names in modules.items():
        for name in names:
            if not name.startswith("_"):
                alias = f" as {name}" if name in hidden else ""  # re-exports it for type checkers
                source += f"from streambus_protocol._messages.{module} import {name}{alias}\n"
    public = [name for name in imported_names(source) if name not in hidden]
    return f"{source}\n__all__ = {public}\n"


def imported_names(source: str) -> list[str]:
    """The names that a module imports from others, sorted."""
    imports = (node for node in ast.parse(source).body if isinstance(node, ast.ImportFrom))
    return sorted(each.asname or each.name for node in imports for each in node.names)


def between_brokers(definitions: dict[str, ast.stmt]) -> set[str]:
    """The classes that occur in the APIs between brokers, and in no API of clients."""
    keys = {}
    for node in ast.walk(definitions["ApiKey"]):
        match node:
            case ast.Assign([ast.Name(name)], ast.Constant(int(number))):
                keys[name] = number
    of_brokers: set[str] = set()
    of_clients: set[str] = set()
    for node in ast.walk(definitions["APIS"]):
        match node:
            case ast.Call(ast.Name("Api"), [ast.Attribute(_, key), _, _, request, response]):
                users = of_brokers if keys[key] >= _FIRST_KEY_BETWEEN_BROKERS else of_clients
                _add_types(request, definitions, users)
                _add_types(response, definitions, users)
    return {name for name in of_brokers - of_clients if isinstance(definitions[name], ast.ClassDef)}


def _add_types(start: ast.AST, definitions: dict[str, ast.stmt], found: set[str]) -> None:
    """Add the definitions that a node names, directly or through others."""
    for node in ast.walk(start):
        match node:
            case ast.Name(name) | ast.Attribute(_, name) if name in definitions.keys() - found:
                found.add(name)
                _add_types(definitions[name], definitions, found)


def _released_names() -> set[str]:
    surfaces = (json.loads(file.read_bytes()) for file in _RELEASES.glob("*/surface.json"))
    return {name.removeprefix("streambus_protocol.") for x in surfaces for name in x["python"]}


def definitions_in(source: str) -> dict[str, ast.stmt]:
    """The top-level statement that defines each name of a module."""
    found = {}
    for node in ast.parse(source).body:
        match node:
            case ast.ClassDef(name) | ast.FunctionDef(name):
                found[name] = node
            case ast.Assign([target]) | ast.AnnAssign(target):
                found |= {each.id: node for each in ast.walk(target) if isinstance(each, ast.Name)}
    return found


if __name__ == "__main__":
    ROOT.write_text(render(), encoding="utf-8")
    for command in (["check", "--fix", "--select", "I,RUF022"], ["format"]):
        subprocess.run([sys.executable, "-m", "ruff", *command, "--quiet", ROOT], check=True)
