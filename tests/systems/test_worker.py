"""The worker supervises its children on every system. The release gate also runs this in Wine."""

import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from streambus_client import Admin, Producer
from tests.systems.test_client import address, command, run  # noqa: F401 - a fixture

TASKS = """
import contextlib, os, subprocess, sys, time
from streambus_client import current_attempt

@contextlib.asynccontextmanager
async def lifespan():
    yield

async def handle(record):
    job = record.value.decode()
    if job == "start":
        job += f" {subprocess.Popen([sys.executable, '-c', 'import time; time.sleep(300)']).pid}"
    print(job, current_attempt(), os.getpid(), flush=True)
    if current_attempt() == 1 and job == "crash":
        os._exit(3)
    if current_attempt() == 1 and job == "hang":
        time.sleep(300)
"""
MACOS_WITH_LATE_THREADS = f"""
import os, runpy, threading, time
runpy.run_path({str(Path(__file__).parent / "macos" / "sitecustomize.py")!r})
threading.setprofile(lambda frame, event, function: function is os.killpg and time.sleep(300))
"""
SETTINGS = """
import os
SECRET_KEY = "test"
INSTALLED_APPS = ["django_tasks", "streambus_client.django"]
TASKS = {"default": {"BACKEND": "streambus_client.django.TaskBackend", "QUEUES": ["default"],
                     "OPTIONS": {"BROKERS": os.environ["BROKERS"]}}}
"""
DJANGO_TASKS = """
try:
    from django.tasks import task
except ImportError:
    from django_tasks import task

@task
def greet(name):
    print("hello", name, flush=True)
"""


@contextmanager
def started(line, folder, **options):
    pipes = dict.fromkeys(("stdin", "stdout"), subprocess.PIPE)
    with subprocess.Popen(line, cwd=folder, text=True, **pipes, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def test_children_are_replaced_and_end_with_the_worker(address, tmp_path):  # noqa: F811
    (tmp_path / "tasks.py").write_text(TASKS)
    with Admin(address) as admin:
        admin.create_queue("work", "jobs")
    line = command(address, "worker", "tasks:handle", "--queue", "work", "--processes", "1")
    line += ["--lifespan", "tasks:lifespan", "--time-limit", "3"]
    with started(line, tmp_path) as worker, Producer(address) as producer:
        for job in ("crash", "hang"):
            producer.send("jobs", job.encode())
            first, second = (worker.stdout.readline().split() for _ in range(2))
            assert (first[:2], second[:2]) == ([job, "1"], [job, "2"])
            assert first[2] != second[2]
        producer.send("jobs", b"start")
        _, subprocess_pid, _, child_pid = worker.stdout.readline().split()
        assert subprocess_pid != child_pid
        worker.kill()
        assert worker.stdout.read() == ""  # the child and its subprocess have closed the pipe


@pytest.mark.skipif(sys.platform != "linux", reason="macOS is imitated on Linux")
def test_subprocess_ends_although_the_child_exits_before_its_thread_runs(address, tmp_path):  # noqa: F811
    """The queue is its own, because another test's killed worker may leave a job unfinished."""
    (tmp_path / "tasks.py").write_text(TASKS)
    (tmp_path / "sitecustomize.py").write_text(MACOS_WITH_LATE_THREADS)
    with Admin(address) as admin:
        admin.create_queue("late", "late-jobs")
    line = command(address, "worker", "tasks:handle", "--queue", "late", "--processes", "1")
    path = filter(None, (str(tmp_path), os.environ.get("PYTHONPATH")))
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(path)}
    with started(line, tmp_path, env=variables) as worker, Producer(address) as producer:
        producer.send("late-jobs", b"start")
        assert worker.stdout.readline().startswith("start ")
        worker.kill()
        assert worker.stdout.read() == ""


@pytest.mark.skipif(sys.platform == "linux", reason="Linux reports memory")
def test_memory_limit_is_refused_where_it_cannot_be_measured(address):  # noqa: F811
    done = run(address, "worker", "tasks:handle", "--queue", "work", "--memory-limit", "1GiB")
    assert done.returncode == 2
    assert b"need Linux" in done.stderr


def test_django_worker_runs_a_task(address, tmp_path):  # noqa: F811
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "greetings.py").write_text(DJANGO_TASKS)
    variables = os.environ | {"DJANGO_SETTINGS_MODULE": "settings", "BROKERS": address}
    enqueue = "import django; django.setup(); import greetings; greetings.greet.enqueue('Ann')"
    subprocess.run([sys.executable, "-c", enqueue], cwd=tmp_path, env=variables, check=True)
    line = [sys.executable, "-m", "django", "streambus_worker", "--processes", "1"]
    with started(line, tmp_path, env=variables) as worker:
        assert worker.stdout.readline() == "hello Ann\n"
