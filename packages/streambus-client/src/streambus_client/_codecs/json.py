"""The JSON codec, and the JSON Schema that it registers."""

from __future__ import annotations

import json
from functools import partial
from typing import Any, overload

from streambus_client._arguments import validate_bool
from streambus_client._codecs.base import Schema, SchemaCodec, T
from streambus_client._codecs.models import check_class, model_of
from streambus_client.errors import InvalidArgumentError

_DIALECT = "https://json-schema.org/draft/2020-12/schema"


class Json(SchemaCodec[T]):
    """JSON, through pydantic for its models and through msgspec for all other types.

    Consumers read JSON with or without Confluent's framing, and never contact the registry.

    Args:
        of: a model, or another type that the library supports, such as ``list[Order]``.
        registry: whether producers register a JSON Schema and put its id before each value. With
            False they write plain JSON.

    Raises:
        InvalidArgumentError: the library is not installed, or does not support the type.
    """

    _needs_writer_schema = False

    @overload
    def __init__(self, of: type[T], /, *, registry: bool = True) -> None: ...
    @overload
    def __init__(self: Json[Any], of: object, /, *, registry: bool = True) -> None: ...
    def __init__(self, of: object, /, *, registry: bool = True) -> None:
        self._type = of
        self._schema = None
        try:
            self._model = model_of(of)
            if validate_bool("registry", registry):
                self._schema = Schema("JSON", json.dumps(_for_registry(self._model.json_schema())))
        except (TypeError, NameError, RuntimeError) as error:
            raise InvalidArgumentError(repr(of), f"cannot be used with JSON: {error}") from error

    def encode(self, value: T, /) -> bytes:
        """Serialize a value as plain JSON."""
        check_class(value, self._type)
        data = self._model.to_json(value)
        self._model.from_json(data)  # serializers do not validate: fail here, not in each consumer
        return data

    def decode(self, data: bytes, /) -> T:
        """Deserialize and validate plain JSON."""
        value: T = self._model.from_json(data)
        return value

    def __reduce__(self) -> tuple[Any, ...]:
        return partial(Json, registry=self._schema is not None), (self._type,)


def _for_registry(schema: dict[str, Any]) -> dict[str, Any]:
    """Adapt a generated schema, so that adding a field with a default is backward compatible.

    That requires closed objects: otherwise old records could hold anything under the new name.
    """
    definitions = schema.pop("$defs", {})
    for each in (schema, *definitions.values()):
        if "properties" in each:
            each.setdefault("additionalProperties", False)
            computed = [name for name, field in each["properties"].items() if field.get("readOnly")]
            each["required"] = [name for name in each.get("required", ()) if name not in computed]
    if root := schema.pop("$ref", None):  # Confluent's serializers look for a title at the top
        name = root.rpartition("/")[2]
        schema |= definitions[name]
        if json.dumps(root) not in json.dumps(definitions):
            del definitions[name]
    return {"$schema": _DIALECT, **schema, **({"$defs": definitions} if definitions else {})}
