"""The command line: ``python -m streambus_storage verify|dump|stats|repair DIRECTORY``.

Needs nothing but the standard library. If ``streambus`` is installed, ``streambus storage …`` runs
the same commands. All commands except `repair` open the tree read-only, so they are safe while it
is in use. Data goes to stdout, messages to stderr. Exit codes: 0 ok, 1 failed, 2 usage, 5 not a
tree, 8 damage was found, 130 interrupted.
"""

from __future__ import annotations

import argparse
import dataclasses
import glob
import json
import os
import sys
from typing import TYPE_CHECKING

from streambus_storage._api.tree import LSMTree
from streambus_storage._maintenance.repair import repair
from streambus_storage._version import __version__
from streambus_storage.errors import CorruptionError, NotATreeError, StorageError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

OK, FAILED, NOT_FOUND, CHECK_FAILED, INTERRUPTED = 0, 1, 5, 8, 130

STANDALONE_PROGRAM = "python -m streambus_storage"


class _Parser(argparse.ArgumentParser):
    """A parser whose help has the headings of the other ``streambus`` commands."""

    def format_help(self) -> str:
        self._positionals.title, self._optionals.title = "Arguments", "Options"
        return super().format_help().replace("usage: ", "Usage: ", 1)


class _StoreLast(argparse.Action):
    """Stores an option's value, and warns if that replaces an earlier one."""

    _is_given = False

    def __call__(
        self, _: object, namespace: object, values: object, name: str | None = None
    ) -> None:
        if self._is_given:
            problem = f"{name} is given more than once; only the last value is used"
            sys.stderr.write(f"streambus: {problem}\n")
        self._is_given = True
        setattr(namespace, self.dest, values)


def build_parser(program: str = STANDALONE_PROGRAM) -> argparse.ArgumentParser:
    """Build the argument parser; ``program`` is the command name shown in the help."""
    parser = _Parser(prog=program, description="Inspect a tree without modifying it, or repair it.")
    parser.add_argument("--version", action="version", version=f"streambus-storage {__version__}")
    actions = parser.add_subparsers(
        title="Commands", metavar="COMMAND", dest="action", required=True
    )
    for name, text in (
        ("verify", "verify every block; exit code 8 if any block is corrupt"),
        ("dump", "print entries in key order"),
        ("stats", "print levels and sizes"),
        ("repair", "salvage a corrupt tree and report lost data; exit code 8 if data was lost"),
    ):
        action = actions.add_parser(name, help=text, description=text)
        action.register("action", None, _StoreLast)
        action.add_argument("directory", type=_path, help="the tree's directory")
        action.add_argument(
            "-o",
            "--output",
            choices=("table", "json", "jsonl"),
            default="table",
            help="output format: a table, one JSON value, or one JSON object per line",
        )
        if name == "dump":
            action.add_argument("--prefix", default="", help="print only keys with this prefix")
            action.add_argument(
                "-n", "--limit", type=_count, default=None, help="maximum number of entries"
            )
            action.add_argument("--reverse", action="store_true", help="use descending key order")
            action.add_argument("--keys", action="store_true", help="print keys only")
    return parser


def _path(text: str) -> str:
    """Expand a leading ``~``, unless the path exists as it is written."""
    return text if os.path.lexists(text) else os.path.expanduser(text)


def _count(text: str) -> int:
    """Parse a number of entries."""
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"{text!r} is not a non-negative integer")
    return int(text)


def main(arguments: Sequence[str] | None = None, *, program: str = STANDALONE_PROGRAM) -> int:
    """Run the command line; return the exit code."""
    parsed = build_parser(program).parse_args(arguments)
    return _run(**vars(parsed))


def run_arguments(arguments: Sequence[str]) -> int:
    """Run as ``streambus storage``; return the exit code."""
    return main(arguments, program="streambus storage")


def _run(action: str, directory: str, output: str, **options: object) -> int:
    try:
        if action == "repair":
            return _repair(directory, output)
        with LSMTree.open(directory, create=False, read_only=True) as tree:
            if action == "verify":
                code = _verify(tree, output)
            elif action == "dump":
                code = _dump(tree, output, **options)  # type: ignore[arg-type]  # by the parser
            else:
                code = _stats(tree, output)
        sys.stdout.flush()  # flush here, so that a broken pipe is handled below
    except NotATreeError as exc:
        print(f"error: {exc}", file=sys.stderr)
        if trees := _trees_below(directory):
            print("run the command for each of these trees:", *trees, sep="\n  ", file=sys.stderr)
        return NOT_FOUND
    except CorruptionError as exc:
        print(f"damaged: {exc}", file=sys.stderr)
        return CHECK_FAILED
    except StorageError as exc:
        print(f"error: {exc}", file=sys.stderr)
        return FAILED
    except BrokenPipeError:  # the reader closed the pipe
        sys.stderr.close()
        return OK
    except KeyboardInterrupt:
        return INTERRUPTED
    return code


def _trees_below(directory: str) -> list[str]:
    """Find the trees up to three levels down, which covers a broker's data directory."""
    patterns = (os.path.join(glob.escape(directory), *"*" * n, "CURRENT") for n in (1, 2, 3))
    return sorted(os.path.dirname(path) for each in patterns for path in glob.glob(each))


def _verify(tree: LSMTree, output: str) -> int:
    report = tree.verify()
    torn = [tail._asdict() for tail in tree.recovery.torn]
    problems = [problem._asdict() for problem in report.problems]
    if output != "table":
        document = {
            "tables": report.tables,
            "blocks": report.blocks,
            "entries": report.entries,
            "bytes": report.bytes,
            "log_records": tree.recovery.records,
            "torn": torn,
            "problems": problems,
        }
        print(json.dumps(document))
    else:
        print(
            f"{report.tables} tables, {report.blocks} blocks, {report.entries} entries, "
            f"{report.bytes} bytes; {tree.recovery.records} records in the log"
        )
        for tail in tree.recovery.torn:
            print(
                f"{tail.path} at byte {tail.offset}: {tail.dropped_bytes} bytes were never "
                f"durable: {tail.reason}"
            )
        for problem in report.problems:
            print(f"damaged: {problem.path} at byte {problem.offset}: {problem.reason}")
        print("damage was found" if report.problems else "no problems found")
    return CHECK_FAILED if report.problems else OK


def _dump(
    tree: LSMTree, output: str, *, prefix: str, limit: int | None, reverse: bool, keys: bool
) -> int:
    prefix_bytes = prefix.encode("utf-8", "surrogateescape")
    rows = _rows(tree, output, prefix_bytes, limit, reverse=reverse, keys=keys)
    if output != "json":
        for row in rows:
            print(row)
        return OK
    separator = "["
    for row in rows:  # one at a time: a tree may be larger than the memory
        print(f"{separator}\n {row}", end="")
        separator = ","
    print("[]" if separator == "[" else "\n]")
    return OK


def _rows(
    tree: LSMTree, output: str, prefix: bytes, limit: int | None, *, reverse: bool, keys: bool
) -> Iterator[str]:
    if keys:
        for key in tree.keys(prefix=prefix, reverse=reverse, limit=limit):
            yield _escape(key) if output == "table" else json.dumps({"key": key.hex()})
        return
    for key, value in tree.scan(prefix=prefix, reverse=reverse, limit=limit):
        if output == "table":
            yield f"{_escape(key)}\t{_escape(value)}"
        else:
            yield json.dumps({"key": key.hex(), "value": value.hex()})


def _escape(data: bytes) -> str:
    """Return bytes as text with escapes, as in a Python literal without its quotes."""
    return repr(data)[2:-1]


def _stats(tree: LSMTree, output: str) -> int:
    stats = tree.stats()
    if output != "table":
        print(json.dumps(dataclasses.asdict(stats)))
        return OK
    print(f"{'level':>5} {'tables':>7} {'bytes':>15} {'entries':>12} {'deletes':>10}")
    for row in stats.levels:
        print(
            f"{row.level:>5} {row.tables:>7} {row.bytes:>15} {row.entries:>12} {row.tombstones:>10}"
        )
    print(f"last sequence {stats.last_sequence}, {stats.range_deletes} active range deletes,")
    print(f"{tree.recovery.records} records ({tree.recovery.bytes} bytes) in the log")
    return OK


def _repair(directory: str, output: str) -> int:
    report = repair(directory)
    if output != "table":
        lost = [
            {**loss._asdict(), "lower": _hex(loss.lower), "upper": _hex(loss.upper)}
            for loss in report.lost
        ]
        print(json.dumps({**dataclasses.asdict(report), "lost": lost}))
        return OK if report else CHECK_FAILED
    print(
        f"{report.tables} tables are intact, {report.rewritten} were rewritten, "
        f"{report.log_entries} writes were recovered from the log"
    )
    if report.guessed:
        print("the manifest was lost: table order was guessed, and range deletes were lost")
    for loss in report.lost:
        entries = "entries" if loss.entries is None else f"{loss.entries} entries"
        keys = f" from {_escape(loss.lower)}" if loss.lower is not None else ""
        keys += f" to {_escape(loss.upper)}" if loss.upper is not None else ""
        print(f"lost: {entries}{keys}: {loss.path} at byte {loss.offset}: {loss.reason}")
    for name in report.damaged:
        print(f"kept for inspection: {name}")
    print("no data was lost" if report else "some data was lost")
    return OK if report else CHECK_FAILED


def _hex(key: bytes | None) -> str | None:
    return None if key is None else key.hex()
