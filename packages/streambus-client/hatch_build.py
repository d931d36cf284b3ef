"""Writes the commit into ``_version.py`` in the wheels and sdists that install a command."""

import os
import re
import runpy
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

_CHECKOUT = Path(__file__).parent / "src/streambus_client/_checkout.py"
_STAMP = r"(?m)^COMMIT = .*"
_HOOK_TABLE = r"\[tool\.hatch\.build\.hooks\.custom\].*\npath = .*\n"


class CommitStamp(BuildHookInterface):  # type: ignore[type-arg]  # varies with hatchling's version
    """Replaces files in the built archive; the source tree stays unchanged."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Stamp the clone's commit, or else ``STREAMBUS_BUILD_COMMIT``, or else keep the stamp."""
        if version == "editable":  # its source changes after the build
            return
        given = os.environ.get("STREAMBUS_BUILD_COMMIT", "").replace("-dirty", "-modified")
        if given and not re.fullmatch(r"[0-9a-f]{7,40}(-modified)?", given):
            raise ValueError(f"STREAMBUS_BUILD_COMMIT is not a commit hash: {given!r}")
        root, commit_of = Path(self.root), runpy.run_path(str(_CHECKOUT))["commit_of"]
        self._scratch = tempfile.TemporaryDirectory()
        included = build_data["force_include"]

        def replace(file: Path, pattern: str, text: str) -> None:
            copy = Path(self._scratch.name, file.parent.name + file.name)
            copy.write_text(re.sub(pattern, text, file.read_text("utf-8")), "utf-8")
            included.pop(str(file), None)
            included[str(copy)] = str(file.relative_to(root))

        for file in [*root.glob("src/*/_version.py"), *root.glob("packages/*/src/*/_version.py")]:
            if commit := commit_of(file) or given:
                replace(file, _STAMP, f'COMMIT = "{commit}"')
        if self.target_name == "sdist":  # it is stamped already, and may lack this file
            replace(root / "pyproject.toml", _HOOK_TABLE, "")
