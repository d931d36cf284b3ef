"""The broker's threads can load its parts at the same time, as at a page request after a start."""

import subprocess
import sys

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


def test_one_thread_imports_a_package_and_another_its_submodule(tmp_path):
    (tmp_path / "library").mkdir()
    (tmp_path / "library/__init__.py").write_text(PACKAGE)
    (tmp_path / "library/part.py").write_text("VALUE = 1")
    (tmp_path / "metrics.py").write_text("import library\nVALUE = library.part.VALUE")
    (tmp_path / "console.py").write_text("from library.part import VALUE")
    command = [sys.executable, "-c", PROGRAM]
    assert subprocess.check_output(command, cwd=tmp_path, text=True, timeout=60) == "1 1\n"
