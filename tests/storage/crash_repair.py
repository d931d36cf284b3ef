"""The kill loop's repairs: of a copy of the killed tree, mostly with a flipped byte.

A repair is short, so a kill by the clock would seldom hit its last steps. Instead the process sends
SIGKILL to itself before a chosen call that changes the disk. A repair after such kills must give
the same entries as an undisturbed one.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import traceback
from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_storage import LSMTree, repair
from streambus_storage._env.filenames import classify_files, manifest_path, segment_path, table_path

if TYPE_CHECKING:
    import random
    from pathlib import Path

    from streambus_storage import Options, RepairReport

DAMAGES = ("nothing", "table", "log", "manifest")
_CHANGES = (os.pwrite, os.pwritev, os.ftruncate, os.link, os.replace, os.unlink)
_KILLS = 3


def copy_of_killed(tree: Path, copy: Path) -> None:
    """Copy a tree as its killed process has left it."""
    copy.mkdir()
    for path in tree.iterdir():
        with suppress(FileNotFoundError):  # a helper process has withdrawn its unfinished table
            shutil.copyfile(path, copy / path.name)


def repair_under_kills(
    path: Path, damage: str, options: Options, expected: dict[bytes, bytes], draw: random.Random
) -> int:
    """Damage a tree, repair it between kills, and remove it; return the number of kills.

    Raises:
        AssertionError: The kills changed the result, or the report is silent about a loss.
    """
    _damage(path, damage, draw)
    undisturbed = path.with_name(f"{path.name}-undisturbed")
    shutil.copytree(path, undisturbed)
    report, calls = _repair(undisturbed, options)
    saved = _entries(undisturbed, options)
    if damage in ("nothing", "table"):  # at the end of a log or manifest it looks like a torn write
        assert report or damage == "table", report
        for key in {*saved, *expected}:
            assert saved.get(key) == expected.get(key) or _is_reported(key, report), (key, report)
    kills = sum(_is_killed(path, options, draw.randint(1, calls)) for _ in range(_KILLS))
    repair(path, options)
    found = _entries(path, options)
    wrong = sorted(key for key in {*found, *saved} if found.get(key) != saved.get(key))
    assert not wrong, f"after kills, the repair of a damaged {damage} differs in {wrong[:10]}"
    shutil.rmtree(path)
    shutil.rmtree(undisturbed)
    return kills


def _damage(path: Path, damage: str, draw: random.Random) -> None:
    """Flip a byte in one file of a kind, if there is such a file."""
    listing = classify_files(os.listdir(path))
    names = {
        "nothing": [],
        "table": [table_path(str(path), number) for number in listing.tables],
        "log": [segment_path(str(path), number) for number in listing.segments],
        "manifest": [manifest_path(str(path), number) for number in listing.manifests],
    }[damage]
    if names:
        with open(draw.choice(sorted(names)), "r+b") as file:
            if content := file.read().rstrip(b"\0"):  # a log ends with reserved room
                at = file.seek(draw.randrange(len(content)))
                file.write(bytes([content[at] ^ 0xFF]))


def _repair(path: Path, options: Options, killed_at: int = 0) -> tuple[RepairReport, int]:
    """Repair, and count the calls that change the disk; die before the one with this number."""
    calls = 0

    def see(_frame: object, event: str, function: object) -> None:
        nonlocal calls
        if event == "c_call" and function in _CHANGES:
            calls += 1
            if calls == killed_at:
                os.kill(os.getpid(), signal.SIGKILL)

    sys.setprofile(see)
    try:
        return repair(path, options), calls
    finally:
        sys.setprofile(None)


def _is_killed(path: Path, options: Options, killed_at: int) -> bool:
    """Repair in a child. It may get through, as an earlier one can have done a part."""
    child = os.fork()
    if child == 0:
        try:
            _repair(path, options, killed_at)
            os._exit(0)
        finally:
            traceback.print_exc()
            os._exit(1)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert code in (0, -signal.SIGKILL), "a repair has failed"
    return code != 0


def _entries(path: Path, options: Options) -> dict[bytes, bytes]:
    with LSMTree.open(path, options, create=False) as tree:
        assert tree.verify()
        return dict(tree.scan())


def _is_reported(key: bytes, report: RepairReport) -> bool:
    return any(
        (loss.lower is None or loss.lower <= key) and (loss.upper is None or key <= loss.upper)
        for loss in report.lost
    )
