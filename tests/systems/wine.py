"""Runs CPython for Windows under Wine, with this clone's sources.

The first run installs that Python from conda-forge, and Windows wheels of the dependencies, in
``.tools/wine``. It needs ``wine``, ``ld`` and ``micromamba``. Python starts through a virtual
environment, as a user's does, because there python.exe is a launcher with a process id of its own.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tools import ROOT

HOME = ROOT / ".tools/wine"
PYTHON = HOME / "python"
LAUNCHER = HOME / "venv/Scripts/python.exe"
VERSION = "3.14"
COMPLETE = HOME / f"complete-{VERSION}"
TEST_LIBRARIES = (
    "avro confluent-kafka django django-tasks fastavro freezegun googleapis-common-protos"
    " grpcio-tools hypothesis jsonschema-rs kafka-python msgspec pandas polars psutil"
    " pydantic pytest pytest-benchmark pytest-timeout pytest-xdist PyYAML referencing time-machine"
    " pyarrow trio"
)
# Wheels that are written in Rust import this function, which Wine 8 lacks.
FORWARDER = "LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n"
# Wine 8 aborts in this function. Without it, `shutil` copies a file itself.
STARTUP = "import _winapi; vars(_winapi).pop('CopyFile2', None)\n"


def environment():
    sources = [ROOT, *ROOT.glob("packages/*/src")]
    return os.environ | {
        "WINEPREFIX": str(HOME / "prefix"),
        "WINEDEBUG": "-all",
        "WINEPATH": f"Z:{PYTHON};Z:{PYTHON}/Library/bin",
        # No installers and no debugger window. Wine's WMI crashes in `platform.platform()`.
        # NumPy needs Microsoft's C runtime, which comes with this Python.
        "WINEDLLOVERRIDES": "ucrtbase=n,b;mscoree=;mshtml=;wbemprox=;winedbg.exe=",
        "PYTHONPATH": ";".join(f"Z:{each}" for each in sources),
        "PYTHONPYCACHEPREFIX": f"Z:{HOME}/bytecode",
    }


def install_python():
    shutil.rmtree(HOME, ignore_errors=True)
    HOME.mkdir(parents=True)
    create = ["micromamba", "create", "-q", "-y", "-p", PYTHON, "--platform", "win-64"]
    subprocess.run([*create, "-c", "conda-forge", f"python={VERSION}"], check=True)
    (PYTHON / "Lib/site-packages/wine.pth").write_text(STARTUP)
    (HOME / "forwarder.def").write_text(FORWARDER)
    link = ["ld", "-m", "i386pep", "--shared", "-e", "0", "-o", PYTHON / "bcryptprimitives.dll"]
    subprocess.run([*link, HOME / "forwarder.def"], check=True)
    for command in (["wineboot", "-i"], ["wine", "winecfg", "-v", "win10"]):
        subprocess.run(command, env=environment(), check=True)
    COMPLETE.touch()


def install_libraries():
    """Install the dependencies, and StreamBus's wheel for its entry points."""
    uv = [sys.executable, "-m", "uv", "-q"]
    with tempfile.TemporaryDirectory() as folder:
        build = [*uv, "build", "--wheel", "--python", sys.executable, "-o", folder, ROOT]
        subprocess.run(build, env=os.environ | {"STREAMBUS_BUILD_ACCELERATOR": "no"}, check=True)
        install = [*uv, "pip", "install", "--target", PYTHON / "Lib/site-packages"]
        install += ["--python", sys.executable, "--python-version", VERSION]
        install += ["--python-platform", "x86_64-pc-windows-msvc", "--only-binary", ":all:"]
        install += ["--reinstall-package", "streambus", *Path(folder).glob("*.whl")]
        subprocess.run([*install, *TEST_LIBRARIES.split()], check=True)


def run_program(program, arguments):
    # Python cannot start if Wine gives it a file of Linux as a standard stream.
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(["wine", program, *arguments], env=environment(), **pipes) as process:
        process.stdin.close()
        while output := process.stdout.read1():
            sys.stdout.buffer.write(output)
            sys.stdout.buffer.flush()
    return process.returncode


def run(arguments):
    """Run Python for Windows, and return its exit code. No process of Wine is left."""
    if not COMPLETE.exists():
        install_python()
    install_libraries()
    variables = environment()
    quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
    # Wine's services would inherit the pipes of the program that first needs them.
    subprocess.run(["wineserver", "-p"], env=variables, check=False, **quiet)
    try:
        subprocess.run(["wineboot"], env=variables, check=True, **quiet)
        if not LAUNCHER.exists():
            options = ["--without-pip", "--system-site-packages", f"Z:{LAUNCHER.parents[1]}"]
            run_program(PYTHON / "python.exe", ["-m", "venv", *options])
        return run_program(LAUNCHER, arguments)
    finally:
        subprocess.run(["wineserver", "-k"], env=variables, check=False, **quiet)
