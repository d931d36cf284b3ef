"""Runs ``streambus connect`` commands in the test's process."""

import json
import re
import shlex

from tests.support.command_line import streambus
from tests.support.waiting import wait_until

FAULTY = "tests.connect.faulty_plugins:FaultySource"


def connect(cluster, *words, code=0):
    """Return the command's stdout and stderr."""
    done = streambus("connect", *map(str, words), address=cluster.address)
    assert done.returncode == code, done
    return (done.stdout + done.stderr).decode()


def rows(cluster, *words, code=0):
    done = streambus("connect", *map(str, words), "-o", "json", address=cluster.address)
    assert done.returncode == code, done
    return json.loads(done.stdout)


def wait_for(cluster, file, name, **wanted):
    """Wait until ``status`` shows a task with these fields, and return it."""

    def found():
        tasks = rows(cluster, "status", file, name)
        return next((each for each in tasks if each == each | wanted), None)

    return wait_until(found, str(wanted), 90, pause_s=0.15)


def paste(text, *more):
    """Run the command that a text suggests, without any default for the brokers."""
    done = streambus(*shlex.split(re.search(r"streambus ([^`]+)", text)[1]), *more)
    assert done.returncode == 0, done
    return done.stderr.decode()
