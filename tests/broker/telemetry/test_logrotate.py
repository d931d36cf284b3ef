"""The log follows its path when another program rotates the file."""

import pytest

from streambus_broker.telemetry.rotation import RotatingLog
from tests.broker.processes.service import Service


@pytest.mark.parametrize("mode", ["create", "nocreate", "copytruncate"])
def test_next_line_goes_to_the_path(tmp_path, mode):
    path, old = tmp_path / "log", tmp_path / "old"
    with RotatingLog(str(path), 1024, 1) as log:
        log.write("before\n")
        if mode == "copytruncate":
            old.write_text(path.read_text())
        else:
            path.rename(old)
        if mode != "nocreate":
            path.write_text("")
        log.write("after\n")
    assert (old.read_text(), path.read_text()) == ("before\n", "after\n")


def test_old_file_is_used_until_the_path_can_be_opened(tmp_path):
    path = tmp_path / "log"
    with RotatingLog(str(path), 1024, 1) as log:
        old = path.rename(tmp_path / "old")
        path.mkdir()
        log.write("before\n")
        path.rmdir()
        log.write("after\n")
    assert (old.read_text(), path.read_text()) == ("before\n", "after\n")


@pytest.mark.parametrize("processes", [1, 2])
def test_running_service_follows_a_rename(tmp_path, processes):
    path = tmp_path / "rotated.log"
    with Service(tmp_path) as service:
        service.start("--processes", processes, "--log-file", path)
        service.wait_settled(processes)
        path.rename(tmp_path / "old")
        assert service.stop() == 0
    assert "stopped" in path.read_text()
    assert processes == 1 or '"process": 1' in path.read_text()
