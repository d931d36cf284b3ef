"""Run a release's public tests against the installed packages. Other arguments go to pytest."""

import argparse
import json
import sys
import tempfile
from pathlib import Path

from tests.releases.archive import FOLDER
from tests.releases.behaviour import suite


def main():
    releases = json.loads((FOLDER / "releases.json").read_text())
    commits = {
        x["version"]: x["commit"] for x in releases if "commit" in x and "fingerprint" not in x
    }
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--release", choices=commits, default=next(iter(commits)))
    parser.add_argument(
        "--slice",
        action="store_true",
        help="only the READMEs' examples, and the tests that were edited or removed since",
    )
    options, arguments = parser.parse_known_args()
    with tempfile.TemporaryDirectory(prefix="streambus-release-") as name:
        folder = Path(name)
        if not suite.unpack(commits[options.release], folder):
            print(f"SKIPPED: this clone lacks release {options.release}; fetch its whole history")
            return 0 if options.slice else 1
        tests = suite.prepare(folder, suite.surface_of(options.release), options.slice)
        expected = suite.expected_failures(options.release)
        unknown = [each for each in expected if not each.startswith(tuple(tests))]
        if unknown and not options.slice:
            parser.error(f"expected_failures.toml lists tests that are not selected: {unknown}")
        print(f"{len(tests)} public test functions of {options.release}", flush=True)
        # Many expected failures end in a timeout, which is too slow for the slice.
        return suite.run(folder, tests, expected, arguments, run_expected=not options.slice)


sys.exit(main())
