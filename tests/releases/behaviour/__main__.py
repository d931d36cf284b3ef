"""Run a release's public tests against the installed packages. Other arguments go to pytest."""

import argparse
import json
import os
import sys
import tempfile
from pathlib import Path

from tests.releases.archive import FOLDER, installed_beside
from tests.releases.behaviour import suite

APPLICATIONS = ["broker", "connect", "migrate"]
APPLICATION_TESTS = [
    "broker/backup/test_backup.py",
    "broker/console/test_pages.py",
    "broker/kafka/test_kafka_listener.py",
    "broker/processes/test_service.py",
    "broker/requests/test_serving.py",
    "broker/security/test_logins.py",
    "client/cli/test_group_command.py",
    "client/consumer/",
    "client/group/test_groups.py",
    "client/producer/test_transactions.py",
    "cluster/test_cluster.py",
    "connect/lake/test_files.py",
    "connect/postgres/test_source.py",
    "connect/sql/test_sink.py",
    "connect/test_commands.py",
    "links/test_guide.py",
    "migrate/test_copy.py",
    "migrate/test_switching.py",
    "queues/test_consumer.py",
    "remote/test_command.py",
    "schemas/test_typed_topics.py",
]
"""The tests that cover the applications' use of their siblings."""
KNOWN_IN_A_MIX = {
    "0.10.0": {
        "tests/queues/test_consumer.py::"
        "test_a_paused_member_starts_no_record_whose_lock_has_expired": (
            "0.10.0's simulator lacks `empty_context`, so it cannot pause a later client's tasks"
        ),
    },
}
"""Release → the tests that fail only when its applications run on today's libraries, and why."""


def run_applications(commit, folder, tests, expected, arguments):
    prefixes = tuple(f"tests/{each}" for each in APPLICATION_TESTS)
    if empty := [x for x in prefixes if not any(test.startswith(x) for test in tests)]:
        sys.exit(f"the release has no public test in {empty}: update APPLICATION_TESTS")
    tests = [each for each in tests if each.startswith(prefixes)]
    with tempfile.TemporaryDirectory(prefix="streambus-kept-") as name:
        python = installed_beside(commit, APPLICATIONS, Path(name))
        os.environ["PATH"] = f"{python.parent}{os.pathsep}{os.environ['PATH']}"
        os.environ.pop("PYTHONPATH", None)
        print(f"{len(tests)} test functions, with the release's applications", flush=True)
        # An expected failure may be due to a package that is not today's here.
        return suite.run(folder, tests, expected, arguments, run_expected=False, python=python)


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
    parser.add_argument(
        "--applications",
        action="store_true",
        help="run the release's broker, connect and migrate on today's libraries, with fewer tests",
    )
    options, arguments = parser.parse_known_args()
    with tempfile.TemporaryDirectory(prefix="streambus-release-") as name:
        folder = Path(name)
        if not suite.unpack(commits[options.release], folder):
            print(f"SKIPPED: this clone lacks release {options.release}; fetch its whole history")
            return 0 if options.slice else 1
        suite.correct(folder, options.release)
        tests = suite.prepare(folder, suite.surface_of(options.release), options.slice)
        expected = suite.expected_failures(options.release)
        unknown = [each for each in expected if not each.startswith(tuple(tests))]
        if unknown and not options.slice:
            parser.error(f"expected_failures.toml lists tests that are not selected: {unknown}")
        if options.applications:
            expected |= KNOWN_IN_A_MIX.get(options.release, {})
            return run_applications(commits[options.release], folder, tests, expected, arguments)
        print(f"{len(tests)} public test functions of {options.release}", flush=True)
        # Many expected failures end in a timeout, which is too slow for the slice.
        return suite.run(folder, tests, expected, arguments, run_expected=not options.slice)


sys.exit(main())
