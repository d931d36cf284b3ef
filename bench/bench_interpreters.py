"""``hatch run bench interpreters PYTHON PYTHON ...``: the same programs on several interpreters.

Each PYTHON belongs to an environment that has StreamBus installed (``pip install packages/*``),
and runs both client and broker. The first is the baseline. Take all from one distribution: how an
interpreter was compiled matters as much as its version.
"""

from __future__ import annotations

import argparse
import subprocess
import tempfile
from contextlib import ExitStack, closing
from functools import partial

from bench.report import Report, compare, interleave
from bench.versions.environments import PROGRAMS, VersionProcess

_DESCRIBE = """
import platform, sys, sysconfig
import msgpack, uvloop, xxhash  # an extension may switch the GIL on again
name = platform.python_version()
if sysconfig.get_config_var("Py_GIL_DISABLED"):
    name += " free-threaded, GIL " + ("on" if sys._is_gil_enabled() else "off")
print(name, end="")
"""


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench interpreters", description=__doc__)
    parser.add_argument("baseline", help="the interpreter to compare with")
    parser.add_argument("others", nargs="+", help="interpreters of other versions")
    parser.add_argument("--repeats", type=int, default=5, help="rounds of each measurement")
    parser.add_argument("--record", action="store_true", help="save the results for the README")
    options = parser.parse_args(arguments)
    report = Report("interpreters", title="Interpreters", options={"repeats": options.repeats})
    with ExitStack() as stack:
        sides = {}
        for python in (options.baseline, *options.others):
            version = subprocess.check_output([python, "-c", _DESCRIBE], text=True)
            compiled = stack.enter_context(tempfile.TemporaryDirectory(prefix="streambus-bench-"))
            sides[f"on {version}:"] = stack.enter_context(closing(VersionProcess(python, compiled)))
        baseline, *others = sides
        for name, what, unit in PROGRAMS:
            turns = {version: partial(side.measure, name) for version, side in sides.items()}
            samples = interleave(turns, repeats=options.repeats)
            for other in others:
                report.add(compare(f"{other} {what}", samples, unit, ours=other, baseline=baseline))
    return report.finish(save=options.record)
