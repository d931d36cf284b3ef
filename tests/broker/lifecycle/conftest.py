"""Runs a test of ``streambus serve`` with one process, and in the drills also with two."""

import os

import pytest

_DRILL = pytest.mark.skipif(not os.environ.get("STREAMBUS_TEST_DRILLS"), reason="hatch run drills")


@pytest.fixture(params=["1", pytest.param("2", marks=_DRILL)])
def each_process_count(request, monkeypatch):
    monkeypatch.setenv("STREAMBUS_PROCESSES", request.param)
