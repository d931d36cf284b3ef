"""A second ``rotate`` silently dropped the first CA, and disconnected its remaining users."""

from __future__ import annotations

import datetime as dt
from typing import TYPE_CHECKING

import pytest
import typer

from streambus_broker.commands.certificates import rotate
from streambus_broker.security import authority
from streambus_broker.security.authority import AUTHORITY_DAYS, Authority, write_files

if TYPE_CHECKING:
    from pathlib import Path


def test_the_former_ca_has_to_be_dropped_first(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = tmp_path / "security"
    write_files(folder, Authority.create().files())
    rotate(tmp_path)
    before = Authority.load(folder).files()
    with pytest.raises(typer.Exit):
        rotate(tmp_path)
    assert "`streambus security rotate --drop` first" in capsys.readouterr().err
    assert Authority.load(folder).files() == before
    rotate(tmp_path, drop=True, force=True)
    rotate(tmp_path)


def test_expired_former_ca_does_not_block_rotation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "security"
    write_files(folder, Authority.create().create_successor().files())
    later = dt.datetime.now(dt.UTC) + dt.timedelta(days=AUTHORITY_DAYS + 1)
    monkeypatch.setattr(authority, "_now", lambda: later)
    rotate(tmp_path)
    assert Authority.load(folder).trusted.count(b"BEGIN CERTIFICATE") == 2
