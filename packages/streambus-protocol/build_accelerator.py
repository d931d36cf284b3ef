"""Compiles the optional accelerator into a wheel. Without a compiler, the wheel is pure Python."""

import os
import shlex
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

_SOURCE = Path(__file__).parent / "src/streambus_protocol/_speedups.c"
_MODULE = "_speedups.abi3.so"
_VARIABLE = "STREAMBUS_BUILD_ACCELERATOR"


def compile_accelerator(folder: Path, *flags: str) -> Path:
    """Compile the module into a folder, and return its path."""
    if sys.implementation.name != "cpython" or sysconfig.get_config_var("Py_GIL_DISABLED"):
        raise OSError("this interpreter lacks the stable ABI")
    command = shlex.split(os.environ.get("CC") or "cc")
    command += ["-std=c23", "-O2", "-shared", "-fPIC", *flags]
    if sys.platform == "darwin":
        command += ["-undefined", "dynamic_lookup"]
    command += shlex.split(os.environ.get("CFLAGS", ""))
    command += ["-I", sysconfig.get_path("include"), str(_SOURCE), "-o", str(folder / _MODULE)]
    subprocess.run(command, check=True)  # noqa: S603 - the builder's own compiler
    return folder / _MODULE


class Accelerator(BuildHookInterface):  # type: ignore[type-arg]  # varies with hatchling's version
    """Adds the compiled module to the wheel, or to the source tree of an editable install."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile, unless the variable says ``no``. A failure is fatal only if it says ``yes``."""
        wanted = os.environ.get(_VARIABLE, "")
        if wanted not in ("", "yes", "no"):
            raise ValueError(f"{_VARIABLE} must be yes or no, not {wanted!r}")
        self._scratch = tempfile.TemporaryDirectory()
        folder = _SOURCE.parent if version == "editable" else Path(self._scratch.name)
        (folder / _MODULE).unlink(missing_ok=True)
        if wanted == "no":
            return
        try:
            module = compile_accelerator(folder)
            # A compiler for another platform succeeds, but its module does not load.
            subprocess.run([sys.executable, "-E", "-c", "import _speedups"], cwd=folder, check=True)
        except (OSError, subprocess.CalledProcessError) as error:
            if wanted == "yes":
                raise
            self.app.display_warning(f"building without the optional accelerator: {error}")
            return
        if version != "editable":
            platform = sysconfig.get_platform().replace("-", "_").replace(".", "_")
            if sys.platform == "darwin":  # installers know only major versions of macOS
                platform = f"macosx_11_0_{os.uname().machine}"
            build_data["force_include"][str(module)] = f"streambus_protocol/{_MODULE}"
            build_data.update(pure_python=False, tag=f"cp314-abi3-{platform}")
