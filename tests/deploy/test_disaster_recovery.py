"""The drill of the disaster recovery guide, followed verbatim except for its ports."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from streambus_broker.demo.cluster import local_addresses
from streambus_client._health.codes import KINDS
from tests.repository.conftest import ROOT
from tests.support.guides import commands


@pytest.mark.timeout(1200)
@pytest.mark.skipif(not os.environ.get("STREAMBUS_TEST_DRILLS"), reason="minutes: hatch run drills")
def test_the_drill_brings_every_record_back(tmp_path: Path) -> None:
    script = "".join(commands("disaster-recovery"))
    for number, address in enumerate(local_addresses(3), 1):
        script = script.replace(f"127.0.0.1:909{number}", address)
    variables = {"HOME": str(tmp_path), "PATH": f"{Path(sys.executable).parent}:{os.defpath}"}
    variables["PYTHONPATH"] = os.environ.get("PYTHONPATH", "")
    with subprocess.Popen(
        ["sh", "-eux", "-c", script], cwd=tmp_path, env=variables, start_new_session=True
    ) as shell:
        try:
            assert shell.wait() == 0
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    assert len((tmp_path / "after-the-deletion").read_text().split()) == 1100


def test_the_symptoms_name_problem_codes_of_cluster_health() -> None:
    guide = (ROOT / "docs/operations/disaster-recovery.md").read_text(encoding="utf-8")
    rows = "".join(re.findall(r"^\| \[.*", guide, re.MULTILINE))
    problems = {code for code, kind in KINDS.items() if not kind.is_warning}
    assert problems <= set(re.findall(r"`(\w+)`", rows)) <= set(KINDS)
