"""Tab completion: the candidates, and that shells load it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

import pytest

from tests.support.command_line import TIMEOUT_S, streambus

if TYPE_CHECKING:
    from pathlib import Path

NewTopic = Callable[..., str]


def offered(line: str, address: str = "127.0.0.1:1") -> set[str]:
    done = streambus("--complete", line, address=address)
    assert done.returncode == 0
    return {each.partition("\t")[0] for each in done.stdout.decode().splitlines()}


@pytest.mark.parametrize(
    ("line", "some"),
    [
        ("streambus ", {"topic", "consume", "serve", "--brokers"}),
        ("streambus con", {"consume"}),
        ("streambus topic ", {"create", "purge"}),
        ("streambus topic create t --part", {"--partitions"}),
        ("streambus topic list -o ", {"table", "json", "jsonl"}),
        ("streambus topic list -o js", {"json", "jsonl"}),
        ("streambus serve --data", {"--data-dir"}),
        ("streambus completion ", {"bash", "zsh", "fish"}),
        ("streambus -b h:1 cluster reb", {"rebalance"}),
    ],
)
def test_commands_options_and_choices_are_offered(line: str, some: set[str]) -> None:
    found = offered(line)
    assert some <= found
    begun = line.rpartition(" ")[2]
    assert all(each.startswith(begun) for each in found)


def test_topics_are_offered(address: str, new_topic: NewTopic) -> None:
    topic = new_topic()
    for line in ("streambus consume ", f"streambus consume -n 3 '{topic}", "streambus produce "):
        assert topic in offered(line, address)
    assert offered(f"streambus produce {topic} ", address) == set(), "a file may follow"
    group = f"{topic}-readers"
    assert streambus("consume", topic, "-G", group, "-n", "0", address=address).returncode == 0
    streambus("produce", topic, address=address, data=b"x\n")
    assert streambus("consume", topic, "-G", group, "-n", "1", address=address).returncode == 0
    for line in ("streambus group describe ", "streambus consume --group "):
        assert group in offered(line, address)
    assert offered("streambus consume ") == set(), "nothing is said where no broker answers"


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_scripts_are_installed_once_and_loaded(
    shell: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("XDG_DATA_HOME", "XDG_CONFIG_HOME", "ZDOTDIR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("SHELL", f"/bin/{shell}")
    for _ in range(2):
        assert streambus("--install-completion").returncode == 0
    if shell == "fish":
        assert (tmp_path / ".config/fish/completions/streambus.fish").exists()
    else:
        loaded = (tmp_path / f".{shell}rc").read_text().splitlines()
        assert loaded == [f'source "{tmp_path}/.local/share/streambus/completion.{shell}"']
    program = shutil.which(shell)
    if program is None:
        pytest.skip(f"{shell} is not installed; its script is written, not run")
    bin_dir = tmp_path / "bin"
    bin_dir.mkdir()
    (bin_dir / "streambus").write_text(
        f'#!/bin/sh\nexec "{sys.executable}" -m streambus_client "$@"\n'
    )
    (bin_dir / "streambus").chmod(0o755)
    ask = {
        "bash": f'source "{tmp_path}/.bashrc"; COMP_LINE="streambus topic cr"; COMP_POINT=18;'
        ' _streambus; printf "%s\\n" "${COMPREPLY[@]}"; complete -p streambus',
        "zsh": f'source "{tmp_path}/.zshrc"; words=(streambus topic cr); CURRENT=3;'
        " compadd() { print -l -- $values }; _streambus; print $_comps[streambus]",
        "fish": f'source "{tmp_path}/.config/fish/completions/streambus.fish";'
        ' complete -C "streambus topic cr"',
    }[shell]
    done = subprocess.run(
        [program, "-c", ask],
        env={**os.environ, "PATH": f"{bin_dir}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert "create" in done.stdout, done.stderr
    assert done.stderr == ""
