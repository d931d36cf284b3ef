"""Derives the metadata and build steps of ``streambus`` from the packages that it bundles."""

from __future__ import annotations

import re
import runpy
import tomllib
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface
from packaging.requirements import Requirement


def for_index(readme: str) -> str:
    """Replace each relative link, which a package index would break, by its text and path."""

    def in_words(link: re.Match[str]) -> str:
        text, path = link.groups()
        return f"`{path}`" if text.strip("`") == path else f"{text} (`{path}`)"

    readme = re.sub(r"!?\[([^]]*)\]\((?!https?:)([^)#]+)[^)]*\)", in_words, readme)
    return f"{readme}\nThe paths on this page are those of StreamBus's repository.\n"


class BundleBuild(BuildHookInterface):
    """Runs the packages' build hooks, since hatchling allows only one custom hook."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Add the accelerator and the commit to the wheel."""
        names = {"streambus-protocol/build_accelerator.py": "Accelerator"}
        if not Path(self.root, "PKG-INFO").exists():  # an sdist has its commit already
            names["streambus-client/hatch_build.py"] = "CommitStamp"
        context = self.root, self.config, self.build_config, self.metadata, self.directory
        self._hooks = []  # they own temporary files until the wheel is written
        for path, name in names.items():
            hook = runpy.run_path(f"{self.root}/packages/{path}")[name]
            self._hooks.append(hook(*context, self.target_name, self.app))
            self._hooks[-1].initialize(version, build_data)


class BundleMetadata(MetadataHookInterface):
    """Sets the union of the packages' dependencies, extras, commands and entry points."""

    def update(self, metadata: dict[str, Any]) -> None:
        """Fill in the dynamic fields of ``[project]``."""
        packages = Path(self.root, "packages")
        files = sorted(packages.glob("*/pyproject.toml"))
        projects = [tomllib.loads(file.read_text(encoding="utf-8"))["project"] for file in files]
        by_name = {project["name"]: project for project in projects}

        def external(requirements: list[str]) -> set[str]:
            """Replace each bundled package by the libraries of the extras requested from it."""
            found = set()
            for text in requirements:
                requirement = Requirement(text)
                if requirement.name not in by_name:
                    found.add(text)
                    continue
                for extra in requirement.extras:
                    found |= external(by_name[requirement.name]["optional-dependencies"][extra])
            return found

        dependencies: set[str] = set()
        extras: dict[str, set[str]] = {}
        scripts: dict[str, str] = {}
        entry_points: dict[str, dict[str, str]] = {}
        for project in projects:
            dependencies |= external(project["dependencies"])
            for extra, requirements in project.get("optional-dependencies", {}).items():
                extras.setdefault(extra, set()).update(external(requirements))
            scripts |= project.get("scripts", {})
            for group, entries in project.get("entry-points", {}).items():
                entry_points.setdefault(group, {}).update(entries)
        extras["all"] = set().union(*extras.values())

        version_file = packages / "streambus-broker/src/streambus_broker/_version.py"
        metadata["version"] = runpy.run_path(str(version_file))["__version__"]
        readme = Path(self.root, "README.md").read_text(encoding="utf-8")
        metadata["readme"] = {"content-type": "text/markdown", "text": for_index(readme)}
        metadata["dependencies"] = sorted(dependencies)
        metadata["optional-dependencies"] = {name: sorted(each) for name, each in extras.items()}
        metadata["scripts"] = scripts
        metadata["entry-points"] = entry_points
