"""Runs a recovery on simulated disks, or as a command on real directories."""

import json
from random import Random

import typer
from typer.testing import CliRunner

from streambus_broker.commands.recover import recover
from streambus_broker.environment import Environment
from streambus_broker.recovery.directory_reader import read_survivor
from streambus_broker.recovery.plan import make_plan
from streambus_broker.recovery.report import describe
from streambus_broker.recovery.rewrite import rewrite
from streambus_storage.testing import SimulatedScheduler


def survivor_on(disk, clock_ms=lambda: 0):
    return read_survivor(
        "/broker", Environment(clock_ms, Random(0), disk, lambda: SimulatedScheduler(0))
    )


def recover_disks(*disks, clock_ms=lambda: 0):
    survivors = [survivor_on(disk, clock_ms) for disk in disks]
    plan = make_plan(each.survey for each in survivors)
    rewrite(plan, survivors)
    return describe(plan)


def command(*words):
    app = typer.Typer()
    app.command()(recover)
    return CliRunner().invoke(app, list(map(str, words)), catch_exceptions=False)


def run_recover(*words):
    done = command(*words, "--yes", "-o", "json")
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)
