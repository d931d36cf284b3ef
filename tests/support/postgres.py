"""A PostgreSQL server on loopback. STREAMBUS_TEST_POSTGRES names the folder of its programs."""

import glob
import itertools
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.support.ports import free_ports


def find_programs():
    """The folder with `pg_ctl`; None if PostgreSQL is not installed."""
    if chosen := os.environ.get("STREAMBUS_TEST_POSTGRES"):
        return Path(chosen)
    found = max(glob.glob("/usr/lib/postgresql/*/bin/pg_ctl"), default=shutil.which("pg_ctl"))
    return found and Path(found).resolve().parent


class Postgres:
    """A server with logical replication, for a `with` block."""

    def __init__(self, **settings):
        self.programs = find_programs()
        self.settings = {"wal_level": "logical", "fsync": "off", **settings}
        [self.port] = free_ports(1)
        self._user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root
        self._numbers = itertools.count()
        self.folder = Path(tempfile.mkdtemp(prefix="streambus-postgres-"))
        self.data = self.folder / "data"
        if self._user:
            shutil.chown(self.folder, self._user)

    def run(self, program, *arguments, check=True):
        command = [self.programs / program, *arguments]
        done = subprocess.run(
            command, cwd=self.folder, user=self._user, capture_output=True, text=True, timeout=240
        )
        assert not (check and done.returncode), done.stderr
        return done.stdout

    def start(self):
        options = f"-h 127.0.0.1 -p {self.port} -k {self.folder}"
        options += "".join(f" -c {name}={value}" for name, value in self.settings.items())
        self.run("pg_ctl", "-D", self.data, "-l", self.folder / "log", "-o", options, "start")

    def stop(self, mode="fast", check=True):
        self.run("pg_ctl", "-D", self.data, "-m", mode, "stop", check=check)

    def url(self, database="postgres", user="postgres"):
        return f"postgresql://{user}@127.0.0.1:{self.port}/{database}"

    def create_database(self):
        """Return the URL of a new database."""
        name = f"test_{next(self._numbers)}"
        self.run("psql", self.url(), "-c", f"create database {name}")
        return self.url(name)

    def __enter__(self):
        if not self.data.exists():
            options = ("-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-locale", "--no-sync")
            self.run("initdb", "-D", self.data, *options)
        self.start()
        return self

    def __exit__(self, *_):
        self.stop("immediate", check=False)
        shutil.rmtree(self.folder)
