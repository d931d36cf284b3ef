"""Prints the third-party requirements of local packages, given as ``FOLDER[EXTRA,...]``.

The image installs them in a layer of their own, which stays cached when only the source changes.
"""

import sys
import tomllib
from pathlib import Path

for argument in sys.argv[1:]:
    folder, _, extras = argument.removesuffix("]").partition("[")
    project = tomllib.loads(Path(folder, "pyproject.toml").read_text("utf-8"))["project"]
    requirements, known = project["dependencies"], project.get("optional-dependencies", {})
    for extra in extras.lower().replace(",", " ").split():
        if extra not in known:
            print(f"WARNING: {project['name']} has no extra {extra!r}", file=sys.stderr)
        requirements += known.get(extra, [])
    print(*(each for each in requirements if not each.startswith("streambus-")), sep="\n")
