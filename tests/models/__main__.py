"""``hatch run models``: check the election rule with Spin, then refute it without each guard.

It needs ``spin`` and a C compiler (Debian: ``apt-get install spin gcc``).
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

MODEL = Path(__file__).with_name("election.pml")
GUARDS = re.findall(r"^#define (\w+) +\d+ /\* (.+) \*/$", MODEL.read_text(), re.MULTILINE)


def search(without: str, *, tiered: bool) -> tuple[bool, int]:
    """Explore the model; return whether the invariant is violated, and the number of states."""
    with tempfile.TemporaryDirectory() as folder:
        for command in (
            ["spin", f"-DWITHOUT={without}", f"-DTIERED={tiered:d}", "-a", str(MODEL)],
            ["cc", "-O1", "-w", "-DSAFETY", "-DNOREDUCE", "-DBFS", "-o", "pan", "pan.c"],
            ["./pan", "-w24"],
        ):
            output = subprocess.run(
                command, cwd=folder, check=True, capture_output=True, text=True
            ).stdout
    states = re.search(r"(\S+) states, stored", output)
    is_broken = "assertion violated" in output
    if states is None or not (is_broken or ("errors: 0" in output and "Warning" not in output)):
        raise RuntimeError(f"the search was not completed:\n{output}")
    return is_broken, int(float(states[1]))


def main() -> int:
    """Return 0 if the rule holds and needs each guard, 8 if not, and 2 without the tools."""
    if missing := [tool for tool in ("spin", "cc") if shutil.which(tool) is None]:
        print(f"install {' and '.join(missing)} first", file=sys.stderr)
        return 2
    has_failed = False
    for name, tiered in (("all guards", False), ("all guards, tiered", True)):
        is_broken, states = search("0", tiered=tiered)
        print(f"{name}: {'COUNTEREXAMPLE' if is_broken else 'holds'} ({states} states)")
        has_failed |= is_broken
    for guard, meaning in GUARDS:
        is_broken, _ = search(guard, tiered=guard.startswith("TIER_"))
        print(f"without {guard}: {'counterexample' if is_broken else 'NOT NEEDED'} ({meaning})")
        has_failed |= not is_broken
    return 8 if has_failed else 0


if __name__ == "__main__":
    sys.exit(main())
