"""The Avro codec, on fastavro."""

from __future__ import annotations

import json
from enum import Enum
from functools import partial
from io import BytesIO
from typing import TYPE_CHECKING, Any, overload

from streambus_client._codecs.avro_schema import derive_schema
from streambus_client._codecs.base import Schema, SchemaCodec, T, import_extra
from streambus_client._codecs.models import check_class, model_of
from streambus_client.errors import InvalidArgumentError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


class Avro(SchemaCodec[T]):
    """Avro in Confluent's framing. Consumers resolve each writer's schema against their own.

    Args:
        of: a dataclass, pydantic model or msgspec struct. Without it, records are dicts.
        schema: the Avro schema, as JSON text or parsed. By default it is derived from the class.

    Raises:
        InvalidArgumentError: a library is not installed, or the schema is invalid or cannot be
            derived.
    """

    _reads_unframed = False

    @overload
    def __init__(
        self, of: type[T], /, *, schema: str | Mapping[str, Any] | None = None
    ) -> None: ...
    @overload
    def __init__(self: Avro[Any], /, *, schema: str | Mapping[str, Any]) -> None: ...
    def __init__(self, of: Any = None, /, *, schema: Any = None) -> None:
        if isinstance(of, str | dict) or (of is None and schema is None):
            raise InvalidArgumentError("Avro", "takes a class, schema=..., or both")
        self._fastavro = import_extra("fastavro", "avro", "Avro")
        self._type = of
        try:
            self._model = None if of is None else model_of(of)
            if schema is None:
                schema = json.dumps(derive_schema(of, {}))
            self._text = schema if isinstance(schema, str) else json.dumps(schema)
            self._schema = Schema("AVRO", self._text)
            self._parsed = self._parse(self._schema, {}, set())
        except InvalidArgumentError:
            raise
        except Exception as error:  # fastavro's errors have no common base class
            raise InvalidArgumentError("schema", f"is not usable for Avro: {error}") from error
        if self._parsed in ("bytes", {"type": "bytes"}):  # Confluent's serializers omit the length
            raise InvalidArgumentError("schema", "is only bytes; declare the type bytes instead")

    def encode(self, value: T, /) -> bytes:
        """Serialize a value with this codec's schema, without framing."""
        datum = value
        if self._model is not None:
            check_class(value, self._type)
            datum = _normalize(self._model.to_builtins(value))
            self._model.from_builtins(datum)  # fail here, not in each consumer
        self._fastavro.validate(datum, self._parsed)  # the writer would coerce some wrong types
        output = BytesIO()
        self._fastavro.schemaless_writer(output, self._parsed, datum, strict_allow_default=True)
        return output.getvalue()

    def decode(self, data: bytes, /) -> T:
        """Deserialize unframed data that was written with this codec's schema."""
        return self._read(self._parsed, None, data)

    def _reader(self, writer: Schema) -> Callable[[bytes], T]:
        if json.loads(writer.text) == json.loads(self._text):
            return self.decode
        return partial(self._read, self._parse(writer, {}, set()), self._parsed)

    def _read(self, writer: Any, reader: Any, data: bytes) -> T:
        stream = BytesIO(data)
        datum = self._fastavro.schemaless_reader(stream, writer, reader)
        if stream.tell() != len(data):
            raise ValueError(f"{len(data) - stream.tell()} bytes follow the Avro value")
        value: T = datum if self._model is None else self._model.from_builtins(datum)
        return value

    def _parse(self, schema: Schema, named: dict[str, Any], seen: set[str]) -> Any:
        """Parse a schema after the schemas that it references, each of them once."""
        for name, referenced in schema.references:
            if name not in seen:
                seen.add(name)
                self._parse(referenced, named, seen)
        return self._fastavro.parse_schema(json.loads(schema.text), named)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial(Avro, schema=self._text), (self._type,)


def _normalize(datum: Any) -> Any:
    """Convert a dumped model to the types that fastavro expects."""
    if isinstance(datum, dict):
        return {name: _normalize(each) for name, each in datum.items()}
    if isinstance(datum, list | tuple | set | frozenset):  # to fastavro, a tuple names a branch
        return [_normalize(each) for each in datum]
    return datum.value if isinstance(datum, Enum) else datum
