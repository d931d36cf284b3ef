"""``security init --brokers`` left the data directory open to all: ``security check`` failed."""

from __future__ import annotations

import os
import stat
from typing import TYPE_CHECKING

from streambus_broker.commands.security import init

if TYPE_CHECKING:
    from pathlib import Path


def test_only_its_owner_may_enter_the_data_directory(tmp_path: Path) -> None:
    former = os.umask(0o022)
    try:
        init(tmp_path / "data", "1@one:9092,2@two:9092", str(tmp_path / "profile"))
    finally:
        os.umask(former)
    for folder in (tmp_path / "data", tmp_path / "data" / "security"):
        assert stat.S_IMODE(folder.stat().st_mode) == 0o700, folder
