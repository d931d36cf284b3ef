"""An argument parser without typer, whose help and errors look like those of other commands."""

from __future__ import annotations

import argparse
from typing import NoReturn


class _HelpFormatter(argparse.HelpFormatter):
    """Formats help in two columns: flag names, and their descriptions as sentences."""

    def __init__(self, prog: str) -> None:
        super().__init__(prog, max_help_position=34)

    def _expand_help(self, action: argparse.Action) -> str:
        text = super()._expand_help(action)
        is_setting_name = "_" in text.partition(" ")[0]
        return text if is_setting_name else text[:1].upper() + text[1:]


class Flags(argparse.Namespace):
    """The values of a command's flags.

    Attributes:
        warnings: Names each flag whose value a later one has replaced. It is not among `vars`.
    """

    __slots__ = ("_given", "warnings")

    def __init__(self) -> None:
        self.warnings: list[str] = []
        self._given: set[str] = set()

    def __setattr__(self, name: str, value: object) -> None:
        if hasattr(self, name):  # argparse sets each default first
            if name in self._given and getattr(self, name) != value:
                flag = f"--{name.replace('_', '-')}"
                self.warnings.append(f"{flag} is given more than once; only the last value is used")
            self._given.add(name)
        super().__setattr__(name, value)


class FlagParser(argparse.ArgumentParser):
    """The argument parser of ``streambus serve``, which has no positional arguments.

    Args:
        command: The command's name, as typed.
        description: The command's description in its help.

    Attributes:
        options: The argument group to add flags to. Adding them to the parser itself is slower,
            because argparse then creates a help formatter for each flag.
    """

    def __init__(self, command: str, description: str) -> None:
        super().__init__(
            prog=command,
            usage="%(prog)s [OPTIONS]",  # listing all options would bury the description
            description=description,
            allow_abbrev=False,
            add_help=False,
            formatter_class=_HelpFormatter,
        )
        self.options = self.add_argument_group("Options")
        self.options.add_argument("-h", "--help", action="help", help="Show this help.")

    def format_help(self) -> str:
        """Format the help text, with the options in sections."""
        from streambus_broker.commands.serve_sections import sections

        formatter = self._get_formatter()
        formatter.add_usage(self.usage, [], [], prefix="Usage: ")
        formatter.add_text(self.description)
        flags: dict[str, list[argparse.Action]] = {}
        for action in self._actions:
            flags.setdefault(action.dest, []).append(action)
        for title, names in sections(list(flags)).items():
            formatter.start_section(title)
            formatter.add_arguments(action for name in names for action in flags[name])
            formatter.end_section()
        return formatter.format_help()

    def error(self, message: str) -> NoReturn:
        """Print the error and a suggested correction in one line; exit with code 2."""
        unknown = message.removeprefix("unrecognized arguments: ")
        if unknown != message:
            import difflib

            flag = unknown.split()[0].partition("=")[0]
            message = f"unknown {'option' if flag.startswith('-') else 'argument'} {flag}"
            for close in difflib.get_close_matches(flag, self._option_string_actions, 1):
                message += f", did you mean {close}?"
        see = f"see `{self.prog} --help`"
        text = f"{message} {see.capitalize()}" if message.endswith("?") else f"{message}; {see}"
        self.exit(2, f"streambus: {text}\n")
