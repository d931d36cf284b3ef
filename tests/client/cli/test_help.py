"""Help and usage errors: one form for every command of every package."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker.commands.serve import SETTINGS
from streambus_client._cli import BUILT_IN, find_plugin_commands
from streambus_client._cli._help import subcommands
from streambus_client._cli._runner import load_command
from tests.support.command_line import streambus

if TYPE_CHECKING:
    from collections.abc import Iterator

TYPER_TARGETS = {
    **{name: target for name, (target, _) in BUILT_IN.items()},
    **{
        name: target
        for name, target in find_plugin_commands().items()
        if "run_arguments" not in target
    },
}

OURS = {*BUILT_IN, "connect", "migrate"}
"""Commands whose options have explicit metavars; the others show the option's name."""


def commands(name: str, command: Any) -> Iterator[tuple[str, Any]]:
    """Every single command at and below one."""
    below = subcommands(command)
    if not below:
        yield name, command
    for each, found in below.items():
        yield from commands(f"{name} {each}", found)


@pytest.mark.parametrize("name", sorted(TYPER_TARGETS))
def test_every_option_describes_its_value(name: str) -> None:
    for path, command in commands(name, load_command(TYPER_TARGETS[name])):
        done = streambus(*path.split(), "-h")
        assert done.returncode == 0
        text = done.stdout.decode()
        assert text.startswith(f"Usage: streambus {path} [OPTIONS]"), path
        assert re.search(r"^  -h, --help +Show this help\.$", text, re.MULTILINE), path
        assert "<" not in text, f"{path} shows a type of Python"
        assert done.stdout == streambus(*path.split(), "--help").stdout
        for parameter in command.params:
            if name in OURS and not getattr(parameter, "is_flag", False):
                assert parameter.metavar, f"{path}: {parameter.name} has no metavar"
            assert parameter.help or getattr(parameter, "hidden", False), f"{path} {parameter.name}"


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("topic create t --partitons 3", "unknown option --partitons, did you mean --partitions?"),
        ("consume t --max-messages 3", "unknown option --max-messages, use --count"),
        (
            "produce --bootstrap-server h:1",
            "unknown option --bootstrap-server, use --brokers",
        ),
        ("consme t", "unknown command consme, did you mean consume?"),
        ("--verson", "unknown option --verson, did you mean --version?"),
        ("topic list -o yaml", "--output: 'yaml' is not one of"),
        ("topic create t -p many", "--partitions: expected an integer"),
        ("serve --datadir z", "unknown option --datadir, did you mean --data-dir?"),
        ("topic create", "missing argument 'TOPIC'"),
        ("topic creat t", "create"),
        ("backup status -o yaml", "--output: 'yaml' is not one of"),
        ("security check -o yaml", "--output: 'yaml' is not one of"),
        ("schema check s {binary} --type avro", "is not text in UTF-8"),
    ],
)
def test_usage_error_is_one_helpful_line(line: str, said: str, tmp_path) -> None:
    (binary := tmp_path / "binary").write_bytes(b"\x7f\x80\xff")
    done = streambus(*(word.format(binary=binary) for word in line.split()))
    assert done.returncode == 2
    text = done.stderr.decode()
    assert said in text
    assert "--help`" in text
    assert "Value error" not in text
    assert text.count("\n") == 1


def test_each_command_is_listed_once_in_a_section():
    text = streambus("--help").stdout.decode()
    assert "Commands:\n  First steps:\n    serve " in text
    assert "Plugins:" not in text, "add the command to SECTIONS"
    listed = re.findall(r"(?m)^    (\w+) ", text)
    assert sorted(listed) == sorted([*BUILT_IN, *find_plugin_commands()])


def test_each_setting_of_serve_is_listed_once_in_a_section():
    text = streambus("serve", "--help").stdout.decode()
    assert text.split("\n\n")[2].startswith("Common options:\n  --data-dir ")
    assert "Other options:" not in text, "add the setting to serve_sections.py"
    listed = re.findall(r"(?m)^  --([\w-]+)", text)
    assert [name for name in SETTINGS if listed.count(name.replace("_", "-")) != 1] == []
