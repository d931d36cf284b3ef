"""Prometheus' text format, for the packages that do not depend on its client library. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    Family: TypeAlias = tuple[str, str, str, float | Mapping[str, float]]
    """A name, a type, a help text, and one value or the values by their `labels`."""

_ESCAPES = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})


def labels(**values: object) -> str:
    """Format the labels of a sample."""
    pairs = (f'{name}="{str(value).translate(_ESCAPES)}"' for name, value in values.items())
    return f"{{{','.join(pairs)}}}"


def render(prefix: str, families: Iterable[Family]) -> str:
    """Format metrics whose names have a common prefix."""
    lines = []
    for suffix, kind, text, values in families:
        name = f"{prefix}_{suffix}"
        samples = {"": values} if isinstance(values, int | float) else values
        lines += [f"# HELP {name} {text}", f"# TYPE {name} {kind}"]
        lines += [f"{name}{key} {value}" for key, value in samples.items()]
    return "\n".join(lines) + "\n"
