"""Writes Kubernetes resources as plain YAML manifests or as Helm templates.

A document is made of maps, lists and scalars, and of placeholders for chart values. The
placeholders `NAME` and `NAMESPACE` may appear inside any string. Scalars are written as JSON, which
is YAML, too.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

NAME, NAMESPACE = "$(release)", "$(namespace)"


class Value(NamedTuple):
    """A placeholder for a chart value; ``fallback``, if given, replaces a missing or empty one."""

    name: str
    fallback: int | None = None


class StringValue(NamedTuple):
    """A placeholder for a chart value that Kubernetes requires as a string."""

    name: str


class IfElse(NamedTuple):
    """Renders as ``given`` if the chart value ``name`` is set and not empty, else ``missing``."""

    name: str
    given: str | int
    missing: str | int


class IfSet(NamedTuple):
    """A map entry, list item or document that is present only if a chart value is set.

    With ``negated``, it is present only if the value is not set. Only documents may nest these.
    """

    name: str
    content: Any
    negated: bool = False


def resolve(part: Any, values: Mapping[str, Any], name: str, namespace: str) -> Any:
    """Substitute the chosen values; the result has only maps, lists and scalars."""

    def inner(part: Any) -> Any:
        return resolve(part, values, name, namespace)

    if isinstance(part, Value):
        return values[part.name] if part.fallback is None else values[part.name] or part.fallback
    if isinstance(part, StringValue):
        return str(values[part.name])
    if isinstance(part, IfElse):
        return part.given if values[part.name] else part.missing
    if isinstance(part, IfSet):
        return inner(part.content)
    if isinstance(part, dict):
        return {inner(key): inner(each) for key, each in part.items() if _is_included(each, values)}
    if isinstance(part, list):
        return [inner(each) for each in part if _is_included(each, values)]
    if isinstance(part, str):
        return part.replace(NAME, name).replace(NAMESPACE, namespace)
    return part


def _is_included(part: Any, values: Mapping[str, Any]) -> bool:
    if not isinstance(part, IfSet):
        return True
    return bool(values[part.name]) != part.negated and _is_included(part.content, values)


def _condition(part: IfSet) -> str:
    return f"{{{{- if {'not ' if part.negated else ''}.Values.{part.name} }}}}"


def write(documents: list[Any]) -> str:
    """Write documents as YAML.

    A field that depends on values becomes an expression of Helm's templates.
    """
    text = "".join(f"{line}\n" for each in documents for line in _document_lines(each))
    return text.replace(NAMESPACE, "{{ .Release.Namespace }}").replace(NAME, "{{ .Release.Name }}")


def _document_lines(document: Any) -> list[str]:
    if isinstance(document, IfSet):
        return [_condition(document), *_document_lines(document.content), "{{- end }}"]
    return ["---", *_lines(document, 0)]


def _lines(part: Any, depth: int) -> Iterator[str]:
    """Yield the YAML lines of a non-empty map or list."""
    margin = "  " * depth
    entries = part.items() if isinstance(part, dict) else (("-", each) for each in part)
    for key, each in entries:
        head = f"{margin}{key}" + ("" if key == "-" else ":")
        content = each.content if isinstance(each, IfSet) else each
        if isinstance(each, IfSet):
            yield margin + _condition(each)
        if isinstance(content, dict | list) and content and key == "-":
            first, *rest = _lines(content, depth + 1)
            yield from (f"{margin}- {first.lstrip()}", *rest)
        elif isinstance(content, dict | list) and content:
            yield head
            yield from _lines(content, depth + 1)
        elif isinstance(content, str) and content == content.strip() + "\n":
            yield f"{head} |"
            yield from (f"{margin}  {line}".rstrip() for line in content.splitlines())
        else:
            yield f"{head} {_scalar(content)}"
        if isinstance(each, IfSet):
            yield f"{margin}{{{{- end }}}}"


def _scalar(part: Any) -> str:
    if isinstance(part, Value) and part.fallback is not None:
        return f"{{{{ .Values.{part.name} | default {part.fallback} | toJson }}}}"
    if isinstance(part, Value):
        return f"{{{{ toJson .Values.{part.name} }}}}"
    if isinstance(part, StringValue):
        return f"{{{{ .Values.{part.name} | toString | toJson }}}}"
    if isinstance(part, IfElse):
        test = f"{{{{ if .Values.{part.name} }}}}"
        return f"{test}{_scalar(part.given)}{{{{ else }}}}{_scalar(part.missing)}{{{{ end }}}}"
    return json.dumps(part)
