"""No command drops the value of a repeated option silently."""

import sys

import pytest

from streambus_broker.commands.flags import Flags
from streambus_broker.commands.serve import _parser
from streambus_client._cli import BUILT_IN, PLAIN, find_plugin_commands, run
from streambus_client._cli._help import parameters, subcommands
from streambus_client._cli._options import parse_settings
from streambus_client._cli._runner import load_command
from streambus_migrate.cli import main as migrate

WARNING = "is given more than once"


def test_every_option_keeps_all_its_values_or_warns(capsys):
    targets = [target for target, _ in BUILT_IN.values()] + list(find_plugin_commands().values())
    commands = [load_command(each) for each in targets if not each.endswith(PLAIN)]
    for command in commands:
        commands += subcommands(command).values()
        parser = command.make_parser(command.context_class(command))
        for option in (each for each in parameters(command, "option") if not each.is_flag):
            values, *_ = parser.parse_args([option.opts[0], "a", option.opts[-1], "b"])
            has_warned = WARNING in capsys.readouterr().err
            assert has_warned != (values[option.name] == ["a", "b"]), (command.name, option.name)
    assert len(commands) > 100


@pytest.mark.parametrize(
    "line",
    ["-b a --brokers=b --version", "-b a topic list -b b -h", "storage dump -n 1 --limit 2 -h"],
)
def test_options_outside_typer_warn(line, capsys, monkeypatch):
    monkeypatch.setenv("STREAMBUS_BROKERS", "")  # restores it afterwards
    assert run(line.split()) == 0
    assert capsys.readouterr().err.count(WARNING) == 1


def test_standalone_migration_command_warns(capsys, monkeypatch):
    monkeypatch.setattr(
        sys, "argv", ["streambus-migrate", "copy", "--rate=1", "--rate=2", "--help"]
    )
    with pytest.raises(SystemExit):
        migrate()
    assert f"--rate {WARNING}" in capsys.readouterr().err


def test_repeated_setting_warns(capsys):
    assert parse_settings(["a=1", "b=1", "a=2"], "--config") == {"a": "2", "b": "1"}
    assert f"a {WARNING}" in capsys.readouterr().err


def test_serve_warns_only_of_a_replaced_value():
    line = "--node-id=1 --node-id=2 --rack=a --rack=a --check-config"
    flags = _parser().parse_args(line.split(), Flags())
    assert [each.partition(f" {WARNING}")[0] for each in flags.warnings] == ["--node-id"]
    assert flags.node_id == "2"
    assert "warnings" not in vars(flags)
