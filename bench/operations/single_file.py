"""How fast a broker starts out of ``streambus.pyz``, beside the same wheels in a folder."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from typing import TYPE_CHECKING

from bench.report import Row, compare, interleave, ratio_at_most
from tools.single_file import MEMBERS, ROOT, build

if TYPE_CHECKING:
    from pathlib import Path


def start(folder: Path, repeats: int) -> list[Row]:
    """Measure from exec until the broker listens."""
    file, cache = folder / "streambus.pyz", folder / "cache"
    build(file, [ROOT / "packages" / f"streambus-{name}" for name in MEMBERS])

    def packed() -> float:
        return _startup_s([str(file)], STREAMBUS_CACHE=str(cache))

    def installed() -> float:
        return _startup_s(["-m", "streambus_client"], PYTHONPATH=str(next(cache.iterdir())))

    first_s = packed()
    found = interleave({"ours": packed, "wheels": installed}, repeats=repeats, warm_up=True)
    what = "single file: start time"
    return [
        compare(what, found, "s", ours="ours", baseline="wheels", target=ratio_at_most(1.05)),
        Row("single file: first start, with unpacking", first_s, "s"),
        Row("single file: size", file.stat().st_size / 1e6, "MB"),
    ]


def _startup_s(program: list[str], **variables: str) -> float:
    with tempfile.TemporaryDirectory() as data:
        serve = ["serve", "--data-dir", data, "--listen", "127.0.0.1:0", "--http", "off"]
        began_s = time.perf_counter()
        with subprocess.Popen(
            [sys.executable, "-S", *program, *serve],
            env=os.environ | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        ) as broker:
            assert broker.stdout is not None
            assert broker.stdout.readline().startswith(b"listening")
            took_s = time.perf_counter() - began_s
            broker.kill()
    return took_s
