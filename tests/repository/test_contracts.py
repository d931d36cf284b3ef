"""Each import contract detects a violation. `hatch run lint:check` checks that they hold."""

import shutil
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

from tests.repository.conftest import ROOT

if TYPE_CHECKING:
    from pathlib import Path

BREACHES = [
    ("streambus_storage", "import streambus_protocol", "streambus_protocol"),
    ("streambus_raft", "import streambus_client", "streambus_client"),
    ("streambus_client", "from streambus_broker import __version__", "streambus_broker"),
    ("streambus_migrate", "import streambus_storage", "streambus_storage"),
    (
        "streambus_broker",
        "from streambus_storage._version import __version__",
        "streambus_storage._version",
    ),
    (
        "streambus_broker",
        "def late() -> None:\n    import streambus_raft._version",
        "streambus_raft._version",
    ),
    (
        "streambus_client",
        "import streambus_protocol._version as version",
        "streambus_protocol._version",
    ),
    ("streambus_migrate", "from streambus_client import _version", "streambus_client._version"),
    (
        "streambus_client",
        "from streambus_protocol.kafka import _records",
        "streambus_protocol.kafka._records",
    ),
    ("streambus_broker", "import streambus_connect", "streambus_connect"),
    ("streambus_connect", "import streambus_protocol", "streambus_protocol"),
    ("streambus_protocol", "from time import monotonic", "time"),
]
"""The breaches: the offending module, the kind of breach, and the forbidden import."""

CONTRACTS = [
    "Distributions depend downwards only",
    "The client and migrate know neither engine nor consensus",
    *(
        f"Other packages use only the public API of streambus_{name}"
        for name in ("storage", "raft", "protocol", "client")
    ),
    "Connectors use only the client",
    "Decisions have no I/O, clock, thread or randomness",
]
SOURCES = sorted((ROOT / "packages").glob("*/src"))


def lint_imports(root: Path) -> subprocess.CompletedProcess[str]:
    """Run the contracts over the copy under ``root``, not over the installed packages."""
    sources = [str(root / path.relative_to(ROOT)) for path in SOURCES]
    program = (
        f"import sys; sys.path[:0] = {sources!r}; sys.argv[1:] = ['--no-cache'];"
        "from importlinter.cli import lint_imports_command as main; main()"
    )
    return subprocess.run(
        [sys.executable, "-c", program],
        cwd=root,
        capture_output=True,
        text=True,
        check=False,
        stdin=subprocess.DEVNULL,
    )


@pytest.fixture
def copied(tmp_path: Path) -> Path:
    """Copy sources and contracts, so that a breach is never written into the real tree."""
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    for path in SOURCES:
        shutil.copytree(
            path,
            tmp_path / path.relative_to(ROOT),
            ignore=shutil.ignore_patterns("__pycache__"),
        )
    return tmp_path


def test_contracts_detect_every_violation_and_allow_public_modules(copied: Path) -> None:
    (copied / "packages/streambus-client/src/streambus_client/allowed_imports.py").write_text(
        "import streambus_protocol.errors\n"
        "from streambus_protocol import kafka\n"
        "from streambus_protocol.kafka.messages import fetch\n",
        encoding="utf-8",
    )
    expected = []
    for number, (package, content, imported) in enumerate(BREACHES):
        folder = f"packages/{package.replace('_', '-')}/src/{package}"
        (copied / folder / f"breach_{number}.py").write_text(content + "\n", encoding="utf-8")
        expected.append(f"{package}.breach_{number} -> {imported}")
    done = lint_imports(copied)
    assert done.returncode == 1, done.stdout + done.stderr
    assert [name for name in CONTRACTS if f"{name} BROKEN" not in done.stdout] == []
    assert [breach for breach in expected if breach not in done.stdout] == []
    assert "allowed_imports" not in done.stdout
