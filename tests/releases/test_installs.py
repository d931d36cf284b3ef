"""Each way to install runs the tour outside the checkout. The gate's step `installs` runs this.

``STREAMBUS_TEST_INSTALLS`` names the folder that `hatch run dist:build` has written.
"""

import os
import sys
import urllib.request
from pathlib import Path

import pytest

from streambus_broker.demo.cluster import local_addresses
from tests.connect.test_guides import blocks, delta_rows
from tests.releases import positions, samples
from tests.releases.archive import ROOT, UV, run
from tests.repository.test_guides import ADDRESS, program
from tests.support.postgres import Postgres
from tools.release_files import wheels_in

pytestmark = [
    pytest.mark.skipif(not os.environ.get("STREAMBUS_TEST_INSTALLS"), reason="release gate"),
    pytest.mark.timeout(1800),
]
TOUR = "docs/tour.md"
EXTRAS = {"client": "arrow,msgspec", "broker": "schemas", "connect": "postgres,delta"}
BUNDLE = f"streambus[{','.join(EXTRAS.values())}]"


def pip(python, *arguments, prefix=()):
    run(*prefix, python, "-m", "pip", *arguments, cwd=python.parents[2], timeout=1200)


def install(python, *wanted, prefix=()):
    pip(python, "install", "--no-compile", *wanted, "polars", prefix=prefix)


def built_files():
    folder = Path(os.environ["STREAMBUS_TEST_INSTALLS"], "python")
    assert folder.is_dir(), f"{folder} is missing: run the gate's step `dist` first"
    return folder


def from_wheels(python):
    extras = {x: EXTRAS.get(x.name.split("-")[0].split("_")[1]) for x in wheels_in(built_files())}
    install(python, *(f"{wheel}[{names}]" if names else wheel for wheel, names in extras.items()))


def from_pure_wheel(python):
    [wheel] = built_files().glob("streambus-*-any.whl")
    install(python, f"{BUNDLE} @ {wheel.as_uri()}")


def from_git(python):
    commit = run("git", "rev-parse", "HEAD", cwd=ROOT).strip()
    install(python, f"{BUNDLE} @ git+file://localhost{ROOT}@{commit}")


def without_compiler(python):
    prefix = "env", "-u", "CC", f"PATH={python.parent}"
    [sdist] = built_files().glob("streambus-*.tar.gz")
    install(python, f"{BUNDLE} @ {sdist.as_uri()}", prefix=prefix)


@pytest.fixture(params=[from_wheels, from_pure_wheel, from_git, without_compiler])
def python(request, tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)
    monkeypatch.chdir(tmp_path)
    run(*UV, "venv", "--quiet", "--seed", "--python", sys.executable, "venv", cwd=tmp_path)
    request.param(python := tmp_path / "venv/bin/python")
    probe = "import streambus_protocol as x; print(x.HAS_ACCELERATOR); print(x.__file__)"
    has_accelerator, file = run(python, "-c", probe, cwd=tmp_path).splitlines()
    assert has_accelerator == str(request.param in (from_wheels, from_git))
    assert file.startswith(str(tmp_path))
    return python


def check_pipeline(python, brokers, url):
    [text] = blocks(TOUR, "toml")
    (file := brokers.folder / "connect.toml").write_text(text + "flush_ms = 100\n")
    positions.sql(url, "create table orders (id int primary key); insert into orders values (1)")

    def is_copied():
        return delta_rows(brokers.folder / "lake/orders", "select id from t") == [{"id": 1}]

    with positions.connectors(python, brokers, file, SHOP_URL=url):
        samples.wait_for(is_copied, "the Delta table has the row")


def test_the_demo_and_the_tour_run(python, tmp_path):
    run(python.with_name("streambus"), "demo", cwd=tmp_path, timeout=600)
    address, http = local_addresses(2)
    brokers = samples.Brokers(tmp_path, [address], "--http", http, python=python)
    with Postgres() as server, brokers:
        brokers.start()
        (tmp_path / "tour.py").write_text(program(ROOT / TOUR).replace(ADDRESS, address))
        output = run(python, "-W", "error", "tour.py", cwd=tmp_path)
        assert "alice 950" in output
        assert "remind alice" in output
        check_pipeline(python, brokers, server.url())
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{http}/console/", timeout=60) as page:
            assert b"<html" in page.read()
