"""franz-go's client for registries, unchanged: ``STREAMBUS_TEST_GO=1`` builds and runs it."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from tests.schemas.conftest import RestClient

PROGRAM = Path(__file__).parent / "go" / "main.go"
MODULE = "github.com/twmb/franz-go/pkg/sr@v1.9.0"

pytestmark = pytest.mark.skipif(
    not os.environ.get("STREAMBUS_TEST_GO") or shutil.which("go") is None,
    reason="STREAMBUS_TEST_GO=1 with Go installed downloads and builds franz-go's client",
)


@pytest.mark.timeout(600)
def test_every_call_of_franz_go_is_understood(rest: RestClient, tmp_path: Path) -> None:
    shutil.copy(PROGRAM, tmp_path)
    for command in ("go mod init client", f"go get {MODULE}", "go build -o client ."):
        subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True, timeout=500)
    done = subprocess.run(
        [tmp_path / "client", rest.url], capture_output=True, text=True, check=False, timeout=60
    )
    assert done.returncode == 0, done.stdout
    assert 'PROTOBUF syntax = "proto3"; message G { int32 a = 1; }' in done.stdout
    assert "Subject 'go-value' not found." in done.stdout
