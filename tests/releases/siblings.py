"""Records the internal names that a release's packages import from each other.

A package accepts every later release of its siblings, so these names must stay, although they are
not public. ``siblings.json`` has the sections ``python`` and ``calls`` of a surface. It keeps a
member of an imported class if an importing package mentions the member's name.
"""

import ast
import json
from collections import defaultdict
from pathlib import Path

from tests.releases import new_names, surface

FILE_NAME = "siblings.json"


def snapshots():
    """Release → its stored names."""
    files = Path(__file__).parent.glob(f"*/{FILE_NAME}")
    return {file.parent.name: json.loads(file.read_text()) for file in files}


def uses(source, package):
    """Return the dotted names that a module takes from siblings, and the members that it names."""
    nodes = list(ast.walk(ast.parse(source)))
    imported, bound = set(), {}
    for node in nodes:
        if isinstance(node, ast.ImportFrom):
            for alias in node.names:
                bound[alias.asname or alias.name] = f"{node.module}.{alias.name}"
                imported.add(f"{node.module}.{alias.name}")
        elif isinstance(node, ast.Import):
            for alias in node.names:
                root = alias.name.partition(".")[0]
                bound[alias.asname or root] = alias.name if alias.asname else root
                imported.add(alias.name)
    members = {node.arg for node in nodes if isinstance(node, ast.keyword)}
    for node in nodes:
        if isinstance(node, ast.Attribute):
            members.add(node.attr)
            first, _, rest = ast.unparse(node).partition(".")
            if first in bound and rest.replace(".", "").isidentifier():
                imported.add(f"{bound[first]}.{rest}")
    ours = {each for each in imported if each.startswith("streambus_")}
    return {each for each in ours if each.partition(".")[0] != package}, members


def observe(python, source, code, public):
    """Return what the packages of a checkout use of each other, beyond its public surface."""
    names, members_of = set(), defaultdict(set)
    for root in Path(source).glob("packages/*/src/streambus_*"):
        found = [uses(file.read_text("utf-8"), root.name) for file in root.rglob("*.py")]
        imported = set().union(*(each for each, _ in found))
        names |= imported
        for sibling in {each.partition(".")[0] for each in imported}:
            members_of[sibling].update(*(members for _, members in found))
    described = surface.describe(python, code, names)

    def is_used(name, fact):
        member = new_names.path_of(name, fact).removeprefix(name).removeprefix(".")
        is_implicit = not member or member.startswith("__")  # a base class, or an operator
        return is_implicit or member in members_of[name.partition(".")[0]]

    kept = {"python": {}, "calls": {}}
    for name, facts in described["python"].items():
        promised = public["python"].get(name)
        used = [each for each in facts if is_used(name, each) and each not in (promised or ())]
        if used or promised is None:
            kept["python"][name] = used
            for path in (name, *(new_names.path_of(name, each) for each in used)):
                if path in described["calls"] and path not in public["calls"]:
                    kept["calls"][path] = described["calls"][path]
    return kept


def breaks(snapshot, python, code):
    """Return a line for each stored name that the installed code lacks, or has changed."""
    return surface.breaks(snapshot, surface.describe(python, code, snapshot["python"]))
