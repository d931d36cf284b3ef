"""Random messages of every API and version, made from the declarations themselves."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_protocol import kafka
from streambus_protocol.kafka._declarations import Field, fields_of

if TYPE_CHECKING:
    import random
    from collections.abc import Iterator

_LIMITS = {"int8": 7, "int16": 15, "int32": 31, "int64": 63}
_TIMES = {
    *("log_append_time_ms", "transaction_start_time_ms"),
    *("retention_time_ms", "session_lifetime_ms"),
}
_LETTERS = "aZ09._-ü中"


def kinds() -> Iterator[tuple[kafka.Api, type[tuple[Any, ...]], int]]:
    """Every message in every version."""
    for api in kafka.APIS.values():
        for version in range(api.version_min, api.version_max + 1):
            yield api, api.request, version
            yield api, api.response, version


def random_message(
    rng: random.Random, declaration: type[tuple[Any, ...]], version: int
) -> tuple[Any, ...]:
    """A message that the version can carry; other fields keep their defaults."""
    values = [
        _value(rng, field, version) if field.is_present else field.default
        for field in fields_of(declaration, version)
    ]
    return tuple.__new__(declaration, values)


def _value(rng: random.Random, field: Field, version: int) -> Any:
    if field.tag is not None and rng.random() < 0.5:
        return field.default
    if field.is_nullable and rng.random() < 0.2:
        return None
    if field.is_array:
        inner = field._replace(is_array=False, is_nullable=False, tag=None)
        return tuple(_value(rng, inner, version) for _ in range(rng.choice((0, 1, 2))))
    if not isinstance(field.kind, str):
        return random_message(rng, field.kind, version)
    if field.name.endswith("error_code"):
        return rng.randrange(100)  # kio refuses unknown ones
    if field.name in _TIMES:
        return rng.randrange(1 << 40)  # and times that no calendar has
    if field.kind in _LIMITS:
        limit = 1 << rng.randrange(1, _LIMITS[field.kind] + 1)
        return rng.randrange(-limit, limit)
    match field.kind:
        case "bool":
            return rng.random() < 0.5
        case "uint16":
            return rng.randrange(1 << 16)
        case "float64":
            return rng.randrange(-(1 << 20), 1 << 20) / 64
        case "uuid":
            return rng.randbytes(16)
        case "str":
            return "".join(rng.choice(_LETTERS) for _ in range(rng.randrange(8)))
        case _:
            return rng.randbytes(rng.choice((0, 1, 8)))
