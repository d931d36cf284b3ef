"""Each distribution builds with correct metadata, and each standalone library works alone."""

from __future__ import annotations

import ast
import os
import re
import runpy
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from email import message_from_bytes
from importlib.metadata import packages_distributions
from typing import TYPE_CHECKING

import pytest

from tests.repository.conftest import DISTRIBUTIONS, ROOT
from tools import release_files
from tools.version_numbers import current, sibling_range

if TYPE_CHECKING:
    from pathlib import Path

LEAVES = ["streambus-protocol", "streambus-raft", "streambus-storage"]
UV = (sys.executable, "-m", "uv")
EXAMPLE = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
HOSTS = {"greenlet", "pytest", "trio"}
"""Imported only by code that runs inside them."""


def wheel_of(folder: Path) -> Path:
    (wheel,) = folder.glob("*.whl")
    return wheel


def run(*command: str | Path, cwd: Path, timeout: float = 100) -> str:
    """Run a command without the variables by which this test run could leak into it."""
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("PYTHON", "VIRTUAL_ENV", "HATCH", "COVERAGE", "STREAMBUS"))
    }
    done = subprocess.run(
        [str(part) for part in command],
        cwd=cwd,
        env=environment,
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
        stdin=subprocess.DEVNULL,
    )
    assert done.returncode == 0, f"{command} ended with {done.returncode}\n{done.stderr}"
    return done.stdout


def test_seven_distributions_exist() -> None:
    names = ["broker", "client", "connect", "migrate", "protocol", "raft", "storage"]
    assert [f"streambus-{name}" for name in names] == DISTRIBUTIONS


def imported_by(folder: Path) -> set[str]:
    """The top-level modules that a folder's code imports, without the standard library."""
    modules: set[str] = set()
    for path in folder.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.Import):
                modules.update(alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and node.module:
                modules.add(node.module)
    return {module.partition(".")[0] for module in modules} - sys.stdlib_module_names


def name_in(requirement: str) -> str:
    return re.split(r"[^\w-]", requirement)[0].lower().replace("_", "-")


@pytest.mark.parametrize("name", DISTRIBUTIONS)
def test_every_imported_library_is_declared(name: str) -> None:
    """The simulator once imported sniffio, which newer releases of anyio no longer install."""
    folder = ROOT / "packages" / name
    project = tomllib.loads((folder / "pyproject.toml").read_text())["project"]
    lists = [[name], project["dependencies"], *project.get("optional-dependencies", {}).values()]
    declared = {name_in(requirement) for each in lists for requirement in each}
    providers = packages_distributions()
    for module in imported_by(folder / "src") - HOSTS:
        candidates = set(map(name_in, providers.get(module, [module])))
        assert candidates & declared, f"add the library of `import {module}` to pyproject.toml"


@pytest.mark.parametrize("name", DISTRIBUTIONS)
def test_wheel_contains_modules_and_metadata(built: dict[str, Path], name: str) -> None:
    package = name.replace("-", "_")
    with zipfile.ZipFile(wheel_of(built[name])) as wheel:
        files = set(wheel.namelist())
        (metadata_path,) = [path for path in files if path.endswith(".dist-info/METADATA")]
        metadata = message_from_bytes(wheel.read(metadata_path))
    source = ROOT / "packages" / name / "src" / package
    modules = {str(path.relative_to(source.parent)) for path in source.rglob("*.py")}
    assert modules <= files, "a module is missing from the wheel"
    assert f"{package}/py.typed" in files, "without py.typed no type checker looks inside"
    unexpected = {path.split("/")[0] for path in files} - {package, metadata_path.split("/")[0]}
    assert not unexpected, f"the wheel would also install {unexpected}"
    assert any(path.endswith("licenses/LICENSE") for path in files)
    assert metadata["Requires-Python"] == ">=3.14"
    assert metadata["License-Expression"] == "Apache-2.0"
    assert "#" in str(metadata.get_payload()), "the README is the description"


@pytest.mark.parametrize("name", DISTRIBUTIONS)
def test_sdist_builds_again(built: dict[str, Path], name: str, tmp_path: Path) -> None:
    (sdist,) = built[name].glob("*.tar.gz")
    with tarfile.open(sdist) as archive:
        archive.extractall(tmp_path)
    (unpacked,) = tmp_path.iterdir()
    run(
        sys.executable,
        "-m",
        "hatchling",
        "build",
        "-t",
        "wheel",
        "-d",
        tmp_path / "again",
        cwd=unpacked,
    )
    again, before = wheel_of(tmp_path / "again"), wheel_of(built[name])
    with zipfile.ZipFile(again) as one, zipfile.ZipFile(before) as other:
        assert sorted(one.namelist()) == sorted(other.namelist())


@pytest.mark.parametrize("name", DISTRIBUTIONS)
def test_members_depend_on_each_other_by_ranges(name: str) -> None:
    project = tomllib.loads((ROOT / "packages" / name / "pyproject.toml").read_text())["project"]
    for requirement in project["dependencies"]:
        if requirement.startswith("streambus-"):
            assert requirement.endswith(sibling_range(current()))


@pytest.mark.parametrize("name", ["streambus", *DISTRIBUTIONS])
def test_description_suits_an_index(name: str) -> None:
    """An index breaks relative links, so a description names the manual's pages by their paths."""
    if name == "streambus":
        for_index = runpy.run_path(str(ROOT / "hatch_build.py"))["for_index"]
        text = for_index((ROOT / "README.md").read_text(encoding="utf-8"))
    else:
        text = (ROOT / "packages" / name / "README.md").read_text(encoding="utf-8")
    assert release_files.relative_links(text) == []
    paths = re.findall(r"`(docs/[^`]+)`", text)
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []
    assert "not on PyPI" in text


def test_only_links_that_an_index_breaks_are_relative() -> None:
    kept = "[a](https://example.com) [b](#usage) `x[0](y)`\n```\nf[0](z)\n```\n"
    broken = '[a](../a.md) ![b](b.png) <img src="c.svg">\n[d]: d.md'
    assert release_files.relative_links(kept + broken) == ["../a.md", "b.png", "c.svg", "d.md"]


def test_the_release_build_finds_every_file_that_is_not_from_the_commit(tmp_path):
    def write(*names):
        for name in names:
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            with (tmp_path / name).open("a") as file:
                file.write("*.key\n")

    git = "git", "-c", "user.name=test", "-c", "user.email=test@example.com"
    write(".gitignore", "README.md", "deploy/kubernetes/values.yaml")
    for words in (["init"], ["add", "."], ["commit", "--no-gpg-sign", "-m", "first"]):
        run(*git, *words, cwd=tmp_path)
    write("packages/ignored.key")
    assert release_files.uncommitted_files(tmp_path) == []
    changed = ["README.md", "deploy/kubernetes/ca.key", "packages/notes.txt"]
    write(*changed)
    (tmp_path / ".git/info/exclude").write_text("notes.txt")
    assert release_files.uncommitted_files(tmp_path) == changed


def test_the_release_build_names_each_missing_program(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SystemExit, match=r"not on PATH: .*buildah.*helm.*twine"):
        release_files.build(tmp_path / "dist", stand_in=False)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("name", LEAVES)
def test_standalone_library_runs_its_readme(
    built: dict[str, Path], name: str, tmp_path: Path
) -> None:
    examples = EXAMPLE.findall((ROOT / "packages" / name / "README.md").read_text(encoding="utf-8"))
    assert examples, f"the README of {name} shows no example"
    environment, work = tmp_path / "venv", tmp_path / "work"
    work.mkdir()
    run(*UV, "venv", "--quiet", environment, cwd=tmp_path)
    python = environment / "bin" / "python"
    wheel = wheel_of(built[name])
    run(*UV, "pip", "install", "--quiet", "--python", python, wheel, cwd=tmp_path)
    installed = run(*UV, "pip", "list", "--format=freeze", "--python", python, cwd=tmp_path)
    ours = [line for line in installed.splitlines() if line.startswith("streambus")]
    assert ours == [f"{name}=={current()}"], "a leaf stands alone"
    (work / "example.py").write_text("\n".join(examples), encoding="utf-8")
    run(python, "-W", "error", "example.py", cwd=work)
