"""The release command's decisions: version numbers, the changelog and the promised names."""

import json
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from tests.releases import archive, new_names, surface
from tools import release, version_numbers, versions_document


def test_every_file_states_the_current_version():
    assert list(version_numbers.changes(version_numbers.current())) == []


@pytest.mark.parametrize(
    ("version", "accepted"),
    [
        ("7.9.1", ["7.9.1", "7.9.2", "7.10.0.dev0", "7.10.0", "8.0.0"]),
        ("7.10.0.dev0", ["7.10.0.dev0"]),
    ],
)
def test_a_release_accepts_later_siblings_and_a_development_version_only_its_own(version, accepted):
    candidates = ["0.1.0", "7.9.0", "7.9.1", "7.9.2", "7.10.0.dev0", "7.10.0", "8.0.0"]
    siblings = [
        Requirement(each)
        for file, text in version_numbers.changes(version).items()
        if file.match("packages/*/pyproject.toml")
        for each in tomllib.loads(text)["project"]["dependencies"]
        if each.startswith("streambus")
    ]
    assert siblings
    for sibling in siblings:
        assert list(sibling.specifier.filter(candidates, prereleases=True)) == accepted


@pytest.mark.parametrize("version", ["v9.0.0", "9.0", "9.00.0", "9.0.0rc1", "0.7.0", "0.7.0.dev1"])
def test_a_malformed_or_past_version_is_refused(version):
    with pytest.raises(SystemExit, match="is not"):
        release.prepare(version)


def test_the_changelog_is_dated_and_reopened():
    dated = release.changelog_for("# Log\n\n## Unreleased\n\n- New.\n", "1.0.0", "2030-01-02")
    opened = release.changelog_for(dated, "1.1.0.dev0", "2030-01-03")
    assert opened == "# Log\n\n## Unreleased\n\n## 1.0.0 - 2030-01-02\n\n- New.\n"
    with pytest.raises(SystemExit, match="lists nothing"):
        release.changelog_for(opened, "1.1.0", "2030-01-04")


def test_every_release_has_samples_and_a_dated_changelog():
    releases = json.loads(versions_document.RELEASES.read_text())
    assert sorted(map(archive.folder_name, releases)) == archive.RELEASES
    for each in releases:
        assert f"\n## {each['version']} - {each['date']}" in release.CHANGELOG.read_text()


def test_releases_are_listed_newest_first():
    """Their readers take the order from this list, because 0.10.0 sorts before 0.9.0 as text."""
    versions = [Version(x["version"]) for x in json.loads(versions_document.RELEASES.read_text())]
    assert versions == sorted(set(versions), reverse=True)
    assert Version(version_numbers.current()) >= versions[0]


def test_only_chosen_names_become_public():
    old = {"python": {"p.A": ["old"]}}
    today = {
        "python": {"p.A": ["old", "part", "x[0]"], "p.B": ["is Error", "run"], "p.f": []},
        "calls": {"p.A.old": ["a"], "p.A.part": [], "p.B": [], "p.B.run": [], "p.f": []},
    }
    chosen = new_names.choices("public p.A.x\ninternal p.A.*  # parts\n\npublic p.B")
    promised, undecided = new_names.promised(today, [old], chosen)
    assert promised["python"] == {"p.A": ["old", "x[0]"], "p.B": ["is Error"]}
    assert promised["calls"] == {"p.A.old": ["a"], "p.B": []}
    assert undecided == ["p.B.run", "p.f"]


def test_no_choice_withdraws_a_released_name():
    for snapshot in surface.snapshots().values():
        assert new_names.promised(snapshot, [snapshot], {"*": False}) == (snapshot, [])


def test_a_misspelt_choice_is_refused():
    assert new_names.choices(new_names.FILE.read_text())
    with pytest.raises(ValueError, match="private"):
        new_names.choices("private p.A")
