"""The API reference, built from the docstrings: ``hatch run reference [FOLDER]``.

Every public module has a page: the root of each library, and beside it ``errors`` and what else has
no underscore. A warning of pdoc (a name that does not resolve, a type that cannot be read) ends the
command with 1.
"""

from __future__ import annotations

import importlib
import sys
import warnings
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

ROOT = Path(__file__).resolve().parents[1]
FOLDER = ROOT / "build" / "reference"
MODULES = (
    "streambus_client",
    "streambus_client.errors",
    "streambus_client.inputs.documents",
    "streambus_client.inputs.environment",
    "streambus_client.inputs.options",
    "streambus_client.inputs.paths",
    "streambus_client.inputs.pem",
    "streambus_client.inputs.quantities",
    "streambus_client.inputs.text",
    "streambus_client.inputs.times",
    "streambus_broker",
    "streambus_broker.errors",
    "streambus_storage",
    "streambus_storage.errors",
    "streambus_storage.plyvel",
    "streambus_storage.testing",
    "streambus_raft",
    "streambus_raft.errors",
    "streambus_raft.testing",
    "streambus_protocol",
    "streambus_protocol.errors",
    "streambus_protocol.kafka",
    "streambus_protocol.sasl",
)


def build(folder: Path, *, search: bool = True) -> list[str]:
    """Write the reference into a folder; returns the warnings.

    Args:
        folder: made if it is not there.
        search: whether the pages can be searched, which takes half of the time to build.
    """
    import pdoc

    for name in MODULES:
        _prepare(name)
    pdoc.render.configure(
        docformat="google", show_source=False, search=search, footer_text="StreamBus"
    )
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        pdoc.pdoc(*MODULES, output_directory=folder)
    return [str(each.message) for each in caught]


def _prepare(name: str) -> None:
    """Make pdoc see a module as its users do.

    Lazy names are loaded. Named tuples tell where the names of their types are known. Methods that
    a class has from a private base are its own: the base has no page.
    """
    module = importlib.import_module(name)
    for public in getattr(module, "__all__", ()):
        value = getattr(module, public)
        setattr(module, public, value)
        if not isinstance(value, type):
            continue
        if hasattr(value, "_fields"):
            value.__new__.__module__ = value.__module__
        if hasattr(value, "__orig_bases__"):  # pdoc would take members to be theirs
            value.__orig_bases__ = ()
        for base in value.__mro__[1:]:
            if base.__module__.startswith("streambus_") and "._" in base.__module__:
                for each, member in vars(base).items():
                    if not each.startswith("_") and each not in vars(value):
                        setattr(value, each, member)


def main(arguments: Sequence[str]) -> int:
    """Build the reference; returns the exit code.

    Args:
        arguments: the folder, or nothing for ``build/reference``; ``--no-search`` behind it.
    """
    folder = Path(arguments[0]) if arguments else FOLDER
    problems = build(folder, search="--no-search" not in arguments)
    for problem in problems:
        print(f"warning: {problem}", file=sys.stderr)
    print(folder / "index.html")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
