"""``hatch run mutants SUBJECT [NAME ...]``; see docs/testing/mutants.md.

``directed`` runs every list in tests/mutants. ``all`` also runs the other subjects' suites.
``list`` prints every mutant. ``searches`` runs the tests that are marked ``mutant_search``.
``SUBJECT --simulate`` selects the suite of a subject that has both a list and a suite.
"""

import os
import subprocess
import sys

from tests.commands.dispatch import dispatch, subjects
from tests.mutants import runner
from tests.mutants.lists import LISTS, read_list, subject_of


def run_all():
    """Run the lists, then each suite, and name those that left a mutant alive."""
    # The suite of transactions measures how soon short seeds find mutants that the tests kill.
    suites = [[each, "--simulate"] for each in subjects("mutants") if each != "transactions"]
    failed = []
    for arguments in [["directed"], ["searches"], *suites, ["cluster", "--combined"]]:
        print("== mutants", *arguments, flush=True)
        if subprocess.call([sys.executable, "-m", "tests.commands.mutants", *arguments]):
            failed.append(" ".join(arguments))
    print(f"failed: {', '.join(failed)}" if failed else "all mutants were killed")
    return 8 if failed else 0


def print_all():
    from tests.mutants.catalog import all_mutants  # imports every simulation

    for row in all_mutants():
        print(*row, sep="\t")
    return 0


def main(subject="", *names):
    if subject == "all" and not names:
        return run_all()
    if subject == "list" and not names:
        return print_all()
    if subject == "searches":
        command = [sys.executable, "-m", "pytest", "--tier", "mutant-search", *names]
        return 8 if subprocess.call(command, cwd=runner.ROOT) else 0
    paths = [path for path in LISTS if subject in {"directed", subject_of(path), path.stem}]
    if subject in subjects("mutants") and (not paths or "--simulate" in names):
        return dispatch("mutants", [subject, *(each for each in names if each != "--simulate")])
    if not paths:
        known = "|".join(sorted({*map(subject_of, LISTS), *subjects("mutants")}))
        print(f"usage: mutants {{all|list|directed|searches|{known}}} [NAME ...]", file=sys.stderr)
        return 2
    listed = {mutant: tests for path in paths for mutant, tests in read_list(path).items()}
    if unknown := set(names) - {mutant.name for mutant in listed}:
        print(f"{subject} has no mutant named {', '.join(sorted(unknown))}", file=sys.stderr)
        return 2
    return runner.run({each: listed[each] for each in listed if not names or each.name in names})


if __name__ == "__main__":
    os.environ["STREAMBUS_TEST_FULL"] = "1"  # a mutant's test may be outside CI's slice
    sys.exit(main(*sys.argv[1:]))
