"""Importing the library loads only the parts that are used."""

from __future__ import annotations

import subprocess
import sys

import pytest

import streambus_raft

SHELL = {"anyio", "asyncio", "socket", "ssl", "threading"}
FILE_LOG, TCP = "streambus_raft._storage.file", "streambus_raft._transport.tcp"


def loaded_by(program: str) -> set[str]:
    """Name the modules that a fresh interpreter has loaded after ``program``."""
    script = f"import sys; sys.path[:] = {sys.path!r}\n{program}\nprint(*sys.modules)"
    command = [sys.executable, "-S", "-c", script]  # without site: other tools may load there
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    return set(result.stdout.split())


def test_core_loads_neither_event_loop_nor_network() -> None:
    loaded = loaded_by("from streambus_raft import RaftCore, Config, Codec, new_membership")
    assert not loaded & {*SHELL, FILE_LOG, TCP, "streambus_raft.testing"}


def test_server_loads_neither_file_log_nor_tcp() -> None:
    loaded = loaded_by("from streambus_raft import RaftServer")
    assert "streambus_raft._server.server" in loaded
    assert not loaded & {FILE_LOG, TCP, "streambus_raft.testing"}


def test_lazy_exports_are_listed_and_resolve() -> None:
    assert {"RaftServer", "TcpTransport"} <= set(dir(streambus_raft))
    assert streambus_raft.TcpTransport.__module__ == TCP
    with pytest.raises(AttributeError, match="no attribute 'Nonsense'"):
        streambus_raft.Nonsense  # type: ignore[attr-defined]  # noqa: B018  # that is the test
