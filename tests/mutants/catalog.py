"""Finds all mutants: those of the lists in this folder, and those that Python modules define."""

import importlib
from pathlib import Path

from tests.consistency.mutants import BUGS
from tests.mutants.lists import LISTS, read_list
from tests.support.seeded_bugs import Mutant

ROOT = Path(__file__).parents[2]


def _mutants_in(value):
    if isinstance(value, Mutant):
        return [value] if value.effect else []  # an edit without an effect only sets up a test
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list | tuple):
        return [mutant for each in value for mutant in _mutants_in(each)]
    return []


def defined_in(path):
    """The mutants in a module's constants, except those that it imports."""
    module = importlib.import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
    constants = [value for name, value in vars(module).items() if name.isupper()]
    source = path.read_text("utf-8")
    return [each for each in dict.fromkeys(_mutants_in(constants)) if f'"{each.name}"' in source]


def python_lists():
    files = sorted(ROOT.glob("tests/**/*.py"))
    return [each for each in files if b"Mutant(" in each.read_bytes()]


def all_mutants():
    """Yield the file, name and description of each mutant."""
    for paths, read in ((LISTS, read_list), (python_lists(), defined_in)):
        for path in paths:
            yield from ((path.relative_to(ROOT), each.name, each.effect) for each in read(path))
    for name, bug in BUGS.items():  # each consists of several edits
        yield Path("tests/consistency/mutants.py"), name, bug.symptom
