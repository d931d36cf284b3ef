"""Every listed edit still applies, and every listed test exists."""

import ast
import builtins
import re

import pytest

from tests.commands.mutants import main
from tests.mutants.catalog import ROOT, defined_in, python_lists
from tests.mutants.lists import LISTS, read_list
from tests.support.seeded_bugs import Mutant, edited_function, source_of


def unknown_names(mutant):
    """An edit that uses a renamed name fails any test, and the broker can hide the `NameError`."""
    source, used = source_of(mutant.module), set()
    for node in ast.walk(ast.Module(edited_function(source, mutant), [])):
        match node:
            case ast.Name(name) | ast.Attribute(ast.Name("self"), name):
                used.add(name)
    return used.difference(re.findall(r"\w+", source), dir(builtins))


def test_edit_with_an_outdated_name_is_noticed():
    mutant = Mutant("", "partitions.leader", "LeaderReplication.end", "True", "self._x or _y", "")
    assert unknown_names(mutant) == {"_x", "_y"}


@pytest.mark.parametrize("path", LISTS, ids=lambda path: path.stem)
def test_list_matches_the_source_and_the_tests(path, pytestconfig):
    for mutant, tests in read_list(path).items():
        assert mutant.old != mutant.new, mutant.name
        assert not unknown_names(mutant), mutant.name
        assert tests, mutant.name
        for test in tests:
            file, *names = test.partition("[")[0].split("::")
            assert names, f"{mutant.name}: name a test, not a file"
            exists = f"def {names[-1]}(" in (pytestconfig.rootpath / file).read_text("utf-8")
            assert exists, f"{mutant.name}: there is no {test}"


def test_mutants_of_the_seed_searches_match_the_source():
    files = [each for each in python_lists() if "mark.mutant_search" in each.read_text("utf-8")]
    mutants = [mutant for each in files for mutant in defined_in(each)]
    assert mutants
    for mutant in mutants:
        assert edited_function(source_of(mutant.module), mutant)


def test_command_lists_every_mutant_once(capsys):
    assert main("list") == 0
    rows = [tuple(each.split("\t")[:2]) for each in capsys.readouterr().out.splitlines()]
    assert len(set(rows)) == len(rows)
    expected = {(path, each.name) for path in LISTS for each in read_list(path)}
    for path in python_lists():
        names = re.findall(r'Mutant\(\n\s*"(.+?)"', path.read_text("utf-8"))
        expected |= {(path, name) for name in names if name != "no-lane"}  # that edit is no bug
    assert expected - {(ROOT / file, name) for file, name in rows} == set()
