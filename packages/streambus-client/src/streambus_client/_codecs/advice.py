"""Names the remedy for declarations whose values the libraries cannot read back. Pure."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any, get_args

from streambus_client._codecs.annotations import alternatives, attributes_of, classes_in
from streambus_client._codecs.models import is_model, uses_pydantic

if TYPE_CHECKING:
    from collections.abc import Iterator


def advice(annotation: Any) -> str:
    """The text to append to an error about a type; empty if it has no known problem."""
    return "".join(f"; {each}" for each in _remedies(annotation))


def _remedies(annotation: Any) -> Iterator[str]:
    models = list(filter(is_model, classes_in(annotation)))
    if not uses_pydantic(annotation):
        fields = [each.annotation for cls in models for each in attributes_of(cls).values()]
        if any(map(_has_dataclass_union, [annotation, *fields])):
            yield (
                "declare a union's dataclasses with pydantic.dataclasses.dataclass, "
                "or as msgspec.Struct with tag=True"
            )
    for cls in models:
        if getattr(cls, "model_config", {}).get("table"):
            yield (
                f"SQLModel does not validate the table {cls.__name__}, so declare a model without "
                "table=True, and send Model.model_validate(row)"
            )
        for name, field in getattr(cls, "__pydantic_fields__", {}).items():
            written, read = field.serialization_alias or name, field.validation_alias or name
            if written != name and written not in getattr(read, "choices", [read]):
                yield (
                    f"{cls.__name__}.{name} is written as {written!r} but not read by that name, "
                    f"so add validation_alias=AliasChoices({name!r}, {written!r})"
                )


def _has_dataclass_union(annotation: Any, depth: int = 8) -> bool:
    members = [each for each, _ in alternatives(annotation)]
    if sum(map(dataclasses.is_dataclass, members)) > 1:
        return True
    inner = (argument for each in members for argument in get_args(each))
    return depth > 0 and any(_has_dataclass_union(each, depth - 1) for each in inner)
