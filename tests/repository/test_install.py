"""Install commands in docs and messages work without our names being on an index."""

import re
import shlex
import sys
import tomllib
import zipfile
from email import message_from_bytes

import pytest

from tests.repository.conftest import DISTRIBUTIONS, ROOT
from tests.repository.test_distributions import name_in, run, wheel_of

PROJECTS = {
    name: tomllib.loads((ROOT / "packages" / name / "pyproject.toml").read_text())["project"]
    for name in DISTRIBUTIONS
}
COMMAND = re.compile(r"(?:pip3? install|pipx (?:install|run)|uv tool install|uv add|uvx) ([^`\n]*)")


def texts():
    yield from ROOT.glob("*.md")
    for folder in ("changes", "deploy", "docs", "examples", "packages"):
        for path in (ROOT / folder).rglob("*"):
            if path.suffix in {".md", ".py", ".html", ".service"} or path.name == "Containerfile":
                yield path


def from_index(arguments):
    """Our distributions that an install command would request from an index."""
    arguments = re.split(r"\s#|&&|;", arguments)[0]
    arguments = re.sub(r"--from (\S+).*", r"\1", arguments)  # a program's name follows
    arguments = re.sub(r"streambus\S* @ ", "", arguments)
    words = [word.strip("'\"") for word in arguments.split()]
    wanted = {name_in(word) for word in words if word.startswith("streambus")}
    given = set()
    for names in re.findall(r"/streambus-\{?([a-z,]+)", arguments):
        given |= {f"streambus-{name}" for name in names.split(",")}
    for name in given & PROJECTS.keys():
        wanted |= set(map(name_in, PROJECTS[name]["dependencies"])) & PROJECTS.keys()
    return wanted - given


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("--upgrade 'streambus-broker[backup]'", {"streambus-broker"}),
        ("--from streambus streambus", {"streambus"}),
        ("./packages/streambus-client", {"streambus-protocol"}),
        ("./packages/streambus-{protocol,client}", set()),
        ("'streambus[all] @ git+URL'", set()),
    ],
)
def test_the_check_finds_names_requested_from_an_index(arguments, expected):
    assert from_index(arguments) == expected


def test_no_install_command_requests_our_names_from_an_index():
    found = [
        f"{path.relative_to(ROOT)}: {match[0]}"
        for path in texts()
        for match in COMMAND.finditer(path.read_text(encoding="utf-8"))
        if from_index(match[1])
    ]
    assert not found


@pytest.mark.parametrize("name", DISTRIBUTIONS)
def test_messages_name_the_declared_libraries_of_each_extra(name):
    sources = (ROOT / "packages" / name / "src").rglob("*.py")
    code = "".join(path.read_text(encoding="utf-8") for path in sources)
    for requirements in PROJECTS[name].get("optional-dependencies", {}).values():
        for requirement in requirements:
            assert shlex.quote(requirement) in code


def test_bundle_is_the_union_of_the_wheels(built, tmp_path):
    def contents(folder):
        with zipfile.ZipFile(wheel_of(folder)) as wheel:
            info = {
                path.partition("/")[2]: wheel.read(path)
                for path in wheel.namelist()
                if ".dist-info/" in path
            }
            files = {path for path in wheel.namelist() if ".dist-info/" not in path}
        requirements = message_from_bytes(info["METADATA"]).get_all("Requires-Dist")
        entries = set(info.get("entry_points.txt", b"").decode().splitlines())
        return files, set(requirements), entries

    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path, cwd=ROOT)
    files, requirements, entries = contents(tmp_path)
    parts = zip(*(contents(built[name]) for name in DISTRIBUTIONS), strict=True)
    all_files, all_requirements, all_entries = (set().union(*each) for each in parts)
    assert (files, entries) == (all_files, all_entries)
    libraries = {each for each in all_requirements if not each.startswith("streambus")}
    assert {each for each in requirements if "'all'" not in each} == libraries
