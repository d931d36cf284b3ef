"""Selects the Python names that a release promises: those of earlier releases, and chosen ones."""

import re
from fnmatch import fnmatchcase
from pathlib import Path

FILE = Path(__file__).with_suffix(".txt")


def choices(text):
    """Parse lines such as ``public PATTERN`` into pattern → whether it is public."""
    found = {}
    for line in text.splitlines():
        match line.partition("#")[0].split():
            case ["public" | "internal" as choice, pattern]:
                found.setdefault(pattern, choice == "public")
            case [_, *_]:
                raise ValueError(f"{FILE.name}: not `public NAME` or `internal NAME`: {line}")
    return found


def clear_public():
    """Drop the public choices once a snapshot has them, so that no pattern covers later names."""
    FILE.write_text(re.sub(r"(?m)^ *public\s.*\n?", "", FILE.read_text()))


def promised(today, snapshots, chosen):
    """Return today's surface without its internal names, and the new names that lack a choice."""
    released, undecided = set(), []
    for snapshot in snapshots:
        for name, facts in snapshot["python"].items():
            released |= {name, *(path_of(name, fact) for fact in facts)}

    def is_public(path):
        if path in released:
            return True
        for pattern, choice in chosen.items():
            if fnmatchcase(path, pattern):
                return choice
        undecided.append(path)
        return False

    python = {
        name: [fact for fact in facts if is_public(path_of(name, fact))]
        for name, facts in today["python"].items()
        if is_public(name)
    }
    paths = {*python, *(path_of(name, fact) for name, facts in python.items() for fact in facts)}
    calls = {path: signature for path, signature in today["calls"].items() if path in paths}
    return today | {"python": python, "calls": calls}, undecided


def path_of(name, fact):
    """The member that a fact describes; a fact such as ``is Error`` describes the class itself."""
    return name if fact.startswith("is ") else f"{name}.{re.split(r'[=[]', fact)[0]}"
