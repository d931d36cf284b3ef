"""Uniform help and usage errors for the subcommands of all packages.

The output of typer and click varies between versions. `apply_help_style` therefore renders help
here, from the attributes that all versions provide: names, metavars and help texts.
"""

from __future__ import annotations

import difflib
import inspect
import re
import shutil
import textwrap
from enum import Enum
from typing import TYPE_CHECKING, Any

import typer

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

_COLUMNS_MAX = 100
_LEFT_COLUMNS_MAX = 30

FOREIGN_OPTIONS = {
    "--bootstrap-server": "--brokers",
    "--broker": "--brokers",
    "--command-config": "the STREAMBUS_* environment",
    "--entity-name": "the topic's name alone",
    "--include": "a pattern such as 'orders-*' in place of the topic",
    "--max-messages": "--count",
    "--num": "--count",
    "--property": "--key-separator or --format",
    "--regex": "a pattern such as 'orders-*' in place of the topic",
    "--topic": "the topic's name alone",
    "--whitelist": "a pattern such as 'orders-*' in place of the topic",
}
"""Options of kcat, rpk and Kafka's own tools, and their equivalents here."""


_REWORDED = (
    ("Value error, ", ""),
    (r"Input should be a valid integer.*", "expected an integer"),
    (r"Input should be a valid number.*", "expected a number"),
    (r"Input should be", "it has to be"),
    (r"'(-[\w-]+)'", r"\1"),
    (r"(--[\w-]+) / -\w\b|-\w / (--[\w-]+)", r"\1\2"),
)
"""Messages of typer and pydantic, and their replacements."""


class _HelpContext(typer.Context):
    """A context that renders help with `render_help`."""

    def get_help(self) -> str:
        """Return the output of ``--help``."""
        return render_help(self)


def apply_help_style(command: Any) -> Any:
    """Add ``-h`` and this help format to a command and its subcommands; return the command."""
    command.context_class = _HelpContext
    command.context_settings["help_option_names"] = ["-h", "--help"]
    for child in subcommands(command).values():
        apply_help_style(child)
    return command


def subcommands(command: Any) -> dict[str, Any]:
    """Return a command group's subcommands by name; empty if the command is not a group."""
    found: dict[str, Any] = getattr(command, "commands", {})
    return found


def parameters(command: Any, kind: str) -> list[Any]:
    """The visible parameters of a command.

    Args:
        command: the typer command.
        kind: ``"argument"`` or ``"option"``.
    """
    return [
        each for each in command.params
        if each.param_type_name == kind and not getattr(each, "hidden", False)
    ]  # fmt: skip


def render_help(context: Any) -> str:
    """Render the help text for the command of a click context."""
    command = context.command
    columns = min(shutil.get_terminal_size().columns, _COLUMNS_MAX)
    arguments = parameters(command, "argument")
    children = subcommands(command)
    usage = [f"Usage: {context.command_path}"]
    usage += ["COMMAND ..."] if children else ["[OPTIONS]", *map(_argument_usage, arguments)]
    parts = [" ".join(usage)]
    parts += [
        textwrap.fill(" ".join(paragraph.split()), columns)
        for paragraph in inspect.cleandoc(command.help or "").split("\n\n")
        if paragraph
    ]
    if children:
        listed = [
            (name, _first_paragraph(each.help))
            for name, each in children.items()
            if not each.hidden
        ]
        parts.append(_section("Commands", listed, columns))
    if arguments:
        listed = [(_metavar(each), each.help or "") for each in arguments]
        parts.append(_section("Arguments", listed, columns))
    options = [(_names(each), _option_help(each)) for each in parameters(command, "option")]
    parts.append(_section("Options", [*options, ("-h, --help", "Show this help.")], columns))
    return "\n\n".join(parts)


def format_usage_error(error: Any) -> str:
    """Describe an error in a command's arguments in one line, with a suggested correction."""
    context = getattr(error, "ctx", None)
    name = getattr(error, "option_name", None)
    if name is not None and type(error).__name__ == "NoSuchOption" and context is not None:
        known = [each for one in parameters(context.command, "option") for each in one.opts]
        text = f"unknown option {name}{suggestion(name, [*known, '--help'])}"
    else:
        text = " ".join(error.format_message().split()).rstrip(".")
        for pattern, replacement in _REWORDED:
            text = re.sub(pattern, replacement, text)
        text = text[:1].lower() + text[1:]
    if context is None:
        return text
    see = f"see `{context.command_path} --help`"
    return f"{text} {see.capitalize()}" if text.endswith("?") else f"{text}; {see}"


def suggestion(name: str, known: Iterable[str]) -> str:
    """Suggest a known name for an unknown one; empty if none is similar."""
    if name in FOREIGN_OPTIONS:
        return f", use {FOREIGN_OPTIONS[name]}"
    close = difflib.get_close_matches(name, list(known), 1)
    return f", did you mean {close[0]}?" if close else ""


def _section(title: str, rows: Iterable[tuple[str, str]], columns: int) -> str:
    return "\n".join([f"{title}:", *_format_columns(list(rows), columns)])


def _format_columns(rows: list[tuple[str, str]], columns: int) -> Iterator[str]:
    """Lay out names and texts in two columns; a long name has a line of its own."""
    fitting = [len(name) for name, _ in rows if len(name) <= _LEFT_COLUMNS_MAX]
    indent = 2 + max(fitting, default=0) + 2
    for name, text in rows:
        lines = textwrap.wrap(text, max(20, columns - indent)) or [""]
        if len(name) + 4 > indent:
            yield f"  {name}"
        else:
            yield f"  {name:{indent - 2}}{lines.pop(0)}".rstrip()
        for line in lines:
            yield " " * indent + line


def _names(option: Any) -> str:
    opts = sorted([*option.opts, *option.secondary_opts], key=lambda name: name.startswith("--"))
    return ", ".join(opts) + ("" if option.is_flag else f" {_metavar(option)}")


def _metavar(parameter: Any) -> str:
    name = str(parameter.metavar or parameter.name.upper())
    optional = re.fullmatch(
        r"\[(\w+)\](?:\.\.\.)?", name
    )  # `_argument_usage` adds the brackets and dots
    return optional[1] if optional else name


def _argument_usage(argument: Any) -> str:
    name = _metavar(argument) + ("..." if argument.nargs == -1 else "")
    return name if argument.required else f"[{name}]"


def _option_help(option: Any) -> str:
    text = option.help or ""
    if option.envvar:
        text += f" Also {option.envvar}."
    default = option.default
    if default is None or default == "" or option.is_flag:
        return text
    if isinstance(default, Enum):
        default = default.value
    return f"{text} [{f'{default:g}' if isinstance(default, float) else default}]"


def _first_paragraph(text: str | None) -> str:
    return " ".join(inspect.cleandoc(text or "").partition("\n\n")[0].split())
