"""Asks git for the commit of a source file. The build runs this module without the package."""

import os
import subprocess
from pathlib import Path


def commit_of(file: Path) -> str:
    """Return the commit of the clone that tracks a file in ``packages/NAME/src/PACKAGE``.

    The result ends in ``-modified`` if the packages differ from that commit. It is empty without
    git, and for a file outside a clone, such as a copy inside another project's repository.
    """
    file = file.resolve()
    if file.parts[-5:-4] != ("packages",) or not (file.parents[4] / ".git").exists():
        return ""
    # In a git hook, these variables name the caller's repository.
    environment = {name: x for name, x in os.environ.items() if not name.startswith("GIT_")}

    def git(*words: str) -> bytes:
        command = ["git", "--no-optional-locks", "-C", str(file.parents[4]), *words]
        return subprocess.check_output(  # noqa: S603 - constant commands
            command, env=environment, stderr=subprocess.DEVNULL
        )

    try:
        git("ls-files", "--error-unmatch", str(file))
        built = ("packages", "deploy/operator", "pyproject.toml", "hatch_build.py")
        changes = git("status", "--porcelain", "--untracked-files=normal", "--", *built)
        return git("rev-parse", "HEAD").decode()[:8] + ("-modified" if changes else "")
    except (OSError, subprocess.CalledProcessError):
        return ""
