"""The broker's threads can load its parts at the same time, as at a page request after a start."""

import os
import subprocess
import sys

import pytest

PACKAGE = """
import time

import __main__

__main__.has_begun.set()
time.sleep(0.3)
import library.part
"""
PROGRAM = """
import threading
from concurrent.futures import ThreadPoolExecutor

from streambus_broker.imports import import_serially

has_begun = threading.Event()
with ThreadPoolExecutor() as pool:
    first = pool.submit(import_serially, "metrics")
    has_begun.wait()
    second = pool.submit(import_serially, "console")
    print(first.result().VALUE, second.result().VALUE)
"""
FORKING_PROGRAM = """
import os
import signal
import threading

from streambus_broker.imports import import_serially

has_begun, has_forked = threading.Event(), threading.Event()
threading.Thread(target=import_serially, args=["slow"]).start()
has_begun.wait()
if os.fork() == 0:
    signal.alarm(30)
    import_serially("os")
    os._exit(0)
has_forked.set()
print(os.wait()[1])
"""


def test_one_thread_imports_a_package_and_another_its_submodule(tmp_path):
    (tmp_path / "library").mkdir()
    (tmp_path / "library/__init__.py").write_text(PACKAGE)
    (tmp_path / "library/part.py").write_text("VALUE = 1")
    (tmp_path / "metrics.py").write_text("import library\nVALUE = library.part.VALUE")
    (tmp_path / "console.py").write_text("from library.part import VALUE")
    command = [sys.executable, "-c", PROGRAM]
    assert subprocess.check_output(command, cwd=tmp_path, text=True, timeout=60) == "1 1\n"


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_child_that_is_forked_during_an_import_can_import(tmp_path):
    module = "import __main__\n__main__.has_begun.set()\n__main__.has_forked.wait()"
    (tmp_path / "slow.py").write_text(module)
    command = [sys.executable, "-c", FORKING_PROGRAM]
    assert subprocess.check_output(command, cwd=tmp_path, text=True, timeout=60) == "0\n"
