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


def released_names(snapshots):
    """The dotted paths of the names and members that any release has promised."""
    released = set()
    for snapshot in snapshots:
        for name, facts in snapshot["python"].items():
            released |= {name, *(path_of(name, fact) for fact in facts)}
    return released


def choice_for(path, released, chosen):
    """Whether a dotted path is public; None if no release and no line of the file covers it."""
    if path in released:
        return True
    return next((choice for pattern, choice in chosen.items() if fnmatchcase(path, pattern)), None)


def promised(today, snapshots, chosen):
    """Return today's surface without its internal names, and the new names that lack a choice."""
    released = released_names(snapshots)
    undecided = []

    def is_public(path):
        choice = choice_for(path, released, chosen)
        if choice is None:
            undecided.append(path)
        return bool(choice)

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
