"""Write the pages of docs/reference/python: ``python -m tools.python_document``.

The pages are for readers who have only the repository. They give each name's signature and
docstring, without annotations, and describe a blocking class and its async twin once. They omit the
names that tests/releases/new_names.txt marks as internal. The site adds the complete form of every
public module: see `tools.reference`.
"""

from __future__ import annotations

import re
import textwrap
from functools import cache
from typing import TYPE_CHECKING, NamedTuple

import griffe

from tests.releases import new_names, surface
from tools import ROOT

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from pathlib import Path

FOLDER = ROOT / "docs/reference/python"
_NOTICE = "Generated from the docstrings by `tools/python_document.py`; do not edit by hand."
_SETTINGS_CLASSES = ("BrokerConfig", "TopicSettings")
_ADMINISTRATION = re.compile(r"admin|\._health\.|importer|link_client|\._replay\.")
_SECTION = re.compile(r"(Args|Attributes|Raises|Returns|Yields|Cost):\n(.*)", re.DOTALL)
_LISTS = ("Args", "Attributes", "Raises")
_STARS = {griffe.ParameterKind.var_positional: "*", griffe.ParameterKind.var_keyword: "**"}


class Page(NamedTuple):
    """A page of the reference.

    Attributes:
        title: Its heading.
        described: The modules whose names get a section each.
        listed: The modules whose names get one line each.
        selects: Whether a name belongs on the page, by the path of its definition.
    """

    title: str
    described: tuple[str, ...] = ()
    listed: tuple[str, ...] = ()
    selects: Callable[[str], object] = lambda _: True


PAGES = {
    "clients": Page(
        "Producers and consumers",
        ("streambus_client",),
        ("streambus_client.errors",),
        lambda path: not _ADMINISTRATION.search(path),
    ),
    "admin": Page("Administration", ("streambus_client",), selects=_ADMINISTRATION.search),
    "broker": Page(
        "Embedded and simulated brokers",
        ("streambus_broker", "streambus_broker.testing"),
        ("streambus_broker.errors",),
    ),
    "connect": Page(
        "Connector plugins",
        ("streambus_connect", "streambus_connect.testing"),
        ("streambus_connect.errors",),
    ),
    "storage": Page(
        "Storage library",
        ("streambus_storage",),
        ("streambus_storage.errors", "streambus_storage.plyvel", "streambus_storage.testing"),
    ),
    "raft": Page(
        "Raft library", ("streambus_raft", "streambus_raft.testing"), ("streambus_raft.errors",)
    ),
    "protocol": Page(
        "Protocol library",
        listed=(
            "streambus_protocol",
            "streambus_protocol.errors",
            "streambus_protocol.kafka",
            "streambus_protocol.sasl",
        ),
        selects=lambda path: "._messages." not in path,  # docs/formats/messages.md has those
    ),
}


def _load() -> griffe.ModulesCollection:
    paths = sorted(ROOT.glob("packages/*/src"))
    loader = griffe.GriffeLoader(search_paths=paths, allow_inspection=False, store_source=False)
    for path in paths:
        loader.load(path.parent.name.replace("-", "_"), try_relative_path=False)
    return loader.modules_collection


def _definition(member: griffe.Object | griffe.Alias) -> griffe.Object:
    return member.final_target if member.is_alias else member


@cache
def _choices() -> tuple[set[str], dict[str, bool]]:
    released = new_names.released_names(surface.snapshots().values())
    return released, new_names.choices(new_names.FILE.read_text("utf-8"))


def _is_internal(path: str) -> bool:
    is_private = path.rpartition(".")[2].startswith("_")
    return is_private or new_names.choice_for(path, *_choices()) is False


def _exports(module: griffe.Module) -> dict[str, griffe.Object]:
    """The definitions of a module's public names, in alphabetical order."""
    classes = [name for name, each in module.members.items() if not each.is_alias and each.is_class]
    names = [str(name) for name in module.exports or classes]
    public = [name for name in names if not _is_internal(f"{module.path}.{name}")]
    return {name: _definition(module.members[name]) for name in sorted(public, key=str.lower)}


def _docstring(definition: griffe.Object) -> str:
    return definition.docstring.value if definition.docstring else ""


def _inline(text: str) -> str:
    without_roles = re.sub(r":(?:class|meth|func):(?=`)", "", text)
    return " ".join(without_roles.split()).replace("``", "`")


def _summary(definition: griffe.Object) -> str:
    return _inline(_docstring(definition).partition("\n\n")[0])


def _blocks(docstring: str) -> Iterator[str]:
    """Convert a docstring in Google's style to blocks of Markdown."""
    for paragraph in filter(None, docstring.split("\n\n")):
        if section := _SECTION.fullmatch(paragraph):
            yield from _section(section[1], textwrap.dedent(section[2]))
        elif paragraph.startswith("    "):
            yield f"```python\n{textwrap.dedent(paragraph)}\n```"
        elif paragraph.startswith("- "):
            yield "\n".join(_items(paragraph))
        else:
            yield _inline(paragraph)


def _items(text: str) -> list[str]:
    """Split a list whose continuation lines are indented."""
    return [_inline(item) for item in re.split(r"\n(?=\S)", text)]


def _section(title: str, body: str) -> Iterator[str]:
    if title not in _LISTS:
        yield f"{title}: {_inline(body)}"
        return
    prefix = "Raises " if title == "Raises" else ""
    lines = []
    for item in _items(body):
        names, _, meaning = item.partition(": ")
        lines.append(f"- {prefix}`{names}`: {meaning}")
    yield "\n".join(lines)


def _parameters(function: griffe.Function) -> Iterator[str]:
    has_star = False
    for each in function.parameters:
        if each.name in ("self", "cls"):
            continue
        if each.kind in _STARS:
            has_star = True
            yield _STARS[each.kind] + each.name
            continue
        if each.kind is griffe.ParameterKind.keyword_only and not has_star:
            has_star = True
            yield "*"
        yield each.name if each.default is None else f"{each.name}={each.default}"


def _signature(name: str, function: griffe.Function) -> str:
    prefix = "await " if "async" in function.labels else ""
    call = f"{prefix}{name}({', '.join(_parameters(function))})"
    if function.name != "__init__" and function.returns not in (None, "None"):
        call += f" -> {function.returns}"
    return f"`{call}`"


def _members(
    module: str, definition: griffe.Class, known: Iterable[griffe.Class]
) -> dict[str, griffe.Object]:
    """The public members of a module's class, without those that a ``known`` class has."""
    omitted = {name for each in known for name in each.all_members}
    return {
        name: _definition(member)
        for name, member in definition.all_members.items()
        if name not in omitted and not _is_internal(f"{module}.{definition.name}.{name}")
    }


def _describe_members(owner: str, members: dict[str, griffe.Object]) -> Iterator[str]:
    attributes = [
        f"- `{name}`: {_inline(_docstring(each))}"
        for name, each in members.items()
        if each.is_attribute and each.docstring
    ]
    if attributes:
        yield "\n".join(attributes)
    for name, each in sorted(members.items()):
        if each.is_function:
            yield f"#### {owner}.{name}"
            yield _signature(name, each)
            yield from _blocks(_docstring(each))


def _describe_class(module: str, name: str, exports: dict[str, griffe.Object]) -> Iterator[str]:
    definition = exports[name]
    if name in _SETTINGS_CLASSES:
        yield f"{_summary(definition)} Its arguments are the [settings](../settings.md)."
        return
    if constructor := definition.all_members.get("__init__"):
        yield _signature(name, _definition(constructor))
    yield from _blocks(_docstring(definition))
    bases = [base for base in definition.mro() if base in exports.values()]
    if bases:
        yield f"It has the members of `{bases[0].name}`."
    yield from _describe_members(name, _members(module, definition, bases))


def _describe_twin(module: str, twin: griffe.Class, blocking: griffe.Class) -> Iterator[str]:
    yield f"#### {twin.name}"
    yield f"The form of `{blocking.name}` for async programs. {_summary(twin)}"
    blocking_only = _members(module, blocking, [twin])
    lacking = [name for name, each in blocking_only.items() if each.is_function]
    if lacking:
        yield f"It lacks `{'`, `'.join(sorted(lacking))}`."
    yield from _describe_members(twin.name, _members(module, twin, [blocking]))


def _described(module: str, exports: dict[str, griffe.Object]) -> Iterator[str]:
    twins = {f"Async{name}" for name in exports}
    names = [name for name in exports if name not in twins]
    yield ", ".join(f"[{name}](#{name.lower()})" for name in names)
    for name in names:
        definition = exports[name]
        yield f"### {name}"
        if definition.is_class:
            yield from _describe_class(module, name, exports)
            if f"Async{name}" in exports:
                yield from _describe_twin(module, exports[f"Async{name}"], definition)
            continue
        if definition.is_function:
            yield _signature(name, definition)
        yield from _blocks(_docstring(definition))


def _listed(exports: dict[str, griffe.Object]) -> str:
    return "\n".join(f"- `{name}`: {_summary(each)}".rstrip(": ") for name, each in exports.items())


def _page(page: Page, code: griffe.ModulesCollection) -> Iterator[str]:
    yield f"# {page.title}"
    yield _NOTICE
    for module in (*page.described, *page.listed):
        exports = _exports(code[module])
        selected = {name: each for name, each in exports.items() if page.selects(each.path)}
        yield f"## {module}"
        if module in page.described:
            yield from _described(module, selected)
        else:
            yield _listed(selected)


def render() -> dict[Path, str]:
    """Return the text of each page."""
    code = _load()
    return {
        FOLDER / f"{name}.md": "\n\n".join(_page(page, code)) + "\n" for name, page in PAGES.items()
    }


if __name__ == "__main__":
    for path, text in render().items():
        path.write_text(text, encoding="utf-8")
