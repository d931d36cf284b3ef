"""The Avro codec, on fastavro."""

from __future__ import annotations

import datetime as dt
import json
from array import array
from contextlib import suppress
from enum import Enum
from functools import cache, partial
from io import BytesIO
from math import isnan
from typing import TYPE_CHECKING, Any, overload

from streambus_client._codecs.advice import advice
from streambus_client._codecs.annotations import classes_in
from streambus_client._codecs.avro_schema import derive_schema, in_utc
from streambus_client._codecs.avro_text import load_avro
from streambus_client._codecs.base import Outline, Schema, SchemaCodec, T, import_extra
from streambus_client._codecs.evolution import avro_outline, class_outline
from streambus_client._codecs.models import check_class, model_of, uses_pydantic
from streambus_client._codecs.round_trip import RoundTrip, locate
from streambus_client.errors import InvalidArgumentError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from streambus_client._codecs.avro_types import AvroType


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
        from streambus_client._codecs.avro_types import parse  # it imports fastavro

        self._type = of
        self._is_derived = schema is None
        try:
            self._model = None if of is None else model_of(of)
            if schema is None:
                schema = json.dumps(derive_schema(of, {}))
            self._text = schema if isinstance(schema, str) else json.dumps(schema)
            self._schema = Schema("AVRO", self._text)
            parsed, self._root = parse(self._schema)
            self._compile(parsed, self._root)
            self._round_trip = RoundTrip(of, _is_stored_form)
        except InvalidArgumentError:
            raise
        except Exception as error:  # fastavro's errors have no common base class
            problem = f"is not usable for Avro: {error}{advice(of)}"
            raise InvalidArgumentError("schema", problem) from error
        if self._parsed in ("bytes", {"type": "bytes"}):  # Confluent's serializers omit the length
            raise InvalidArgumentError("schema", "is only bytes; declare the type bytes instead")

    def _compile(self, parsed: Any, written: AvroType) -> None:
        """Prepare to write with the codec's own schema or a wider one, and to read that back."""
        from streambus_client._codecs.avro_types import adapt_for_writing, wire_schema
        from streambus_client._codecs.avro_writing import Writing

        own = {} if written is self._root else adapt_for_writing(self._root, written)
        self._parsed, self._choices = parsed, written.choices()
        self._wire = wire_schema(written, self._choices, logical_types=False)
        self._prepare = Writing(from_model=self._type is not None, own=own).compile(written)
        self._read = self._reader_of(written)

    def _writer(self, wider: Schema) -> Avro[T]:
        from streambus_client._codecs.avro_types import parse

        writer = object.__new__(type(self))  # copy() would derive the schema again
        vars(writer).update(vars(self))
        writer._compile(*parse(wider))
        return writer

    def encode(self, value: T, /) -> bytes:
        """Serialize a value without framing, unless consumers would read another value or none."""
        if self._model is None:
            return self._write(value, None)
        check_class(value, self._type)
        try:
            datum = self._model.to_builtins(value)
        except (TypeError, ValueError) as error:
            raise locate(error, value, partial(self._model.try_part, "python")) from error
        try:
            data = self._write(datum, value)
        except ValueError:
            self._model.from_builtins(datum)  # prefer an error in terms of the model's types
            raise
        if not self._round_trip.is_same(value, read := self._read(data)):
            self._round_trip.check(value, read)
        return data

    def decode(self, data: bytes, /) -> T:
        """Deserialize unframed data that was written with this codec's schema."""
        return self._read(data)

    def _encode_key(self, key: T, /) -> bytes:
        """Prefer the branches that fastavro guesses, as older clients and Confluent's do."""
        data = self.encode(key)
        if self._choices:
            with suppress(Exception):  # the guess fails, or changes the key
                datum = key if self._model is None else _bare(self._model.to_builtins(key))
                self._fastavro.schemaless_writer(output := BytesIO(), self._parsed, datum)
                if (guessed := output.getvalue()) != data:
                    self._round_trip.check(self._read(data), self._read(guessed))
                return guessed
        return data

    def _write(self, datum: Any, source: Any) -> bytes:
        output = BytesIO()
        self._fastavro.schemaless_writer(output, self._wire, self._prepare(datum, source))
        return output.getvalue()

    def _reader(self, writer: Schema) -> Callable[[bytes], T]:
        from streambus_client._codecs.avro_types import parse

        written = load_avro(writer.text)
        if isinstance(written, dict):
            written.pop("$comment", None)
        return self._read if written == load_avro(self._text) else self._reader_of(parse(writer)[1])

    def _reader_of(self, writer: AvroType) -> Callable[[bytes], T]:
        from streambus_client._codecs.avro_reading import Reading, choices_to_label, unchanged
        from streambus_client._codecs.avro_types import wire_schema

        build = unchanged if self._model is None else self._model.from_builtins
        builders = _builders(self._type) if self._root.choices() else {}
        labelled = choices_to_label(writer, self._root, builders)
        wire = wire_schema(writer, labelled, logical_types=True)
        load = self._fastavro.schemaless_reader
        # pydantic counts a default that the schema supplies as a field that was set.
        omits = writer is not self._root and self._is_derived and uses_pydantic(self._type)
        by_name = Reading(builders, labelled, omits_defaults=omits).compile(writer, self._root)
        by_fields = Reading({}, labelled).compile(writer, self._root)

        def read(data: bytes) -> Any:
            stream = BytesIO(data)
            datum = load(stream, wire, None)
            if stream.tell() != len(data):
                raise ValueError(f"{len(data) - stream.tell()} bytes follow the Avro value")
            try:
                return build(by_name(datum))
            except Exception:
                if not (builders or omits):
                    raise
            return build(by_fields(datum))  # for a model whose validators expect whole dicts

        return read

    def _outline_of(self, schema: Schema) -> Outline:
        from streambus_client._codecs.avro_types import parse

        return avro_outline(parse(schema)[1])

    def _class_outline(self) -> Outline | None:
        return class_outline(self._type, {}) if self._is_derived else None

    def __reduce__(self) -> tuple[Any, ...]:
        return partial(Avro, schema=None if self._is_derived else self._text), (self._type,)


def _bare(datum: Any) -> Any:
    """Convert a dumped model to the types that fastavro expects."""
    if isinstance(datum, dict):
        return {name: _bare(each) for name, each in datum.items()}
    if isinstance(datum, list | tuple | set | frozenset):  # to fastavro, a tuple names a branch
        return [_bare(each) for each in datum]
    return datum.value if isinstance(datum, Enum) else datum


def _builders(annotation: Any) -> dict[str, Callable[[Any], Any]]:
    """The constructors of a type's classes, by name. msgspec allows no ambiguous unions."""
    if not uses_pydantic(annotation):
        return {}
    adapter = import_extra("pydantic", "pydantic", "Avro").TypeAdapter
    validator = cache(lambda cls: adapter(cls).validator)  # only the branches of unions need one

    def build(cls: Any, datum: Any) -> Any:
        return validator(cls).validate_python(datum, strict=False)

    return {cls.__name__: partial(build, cls) for cls in classes_in(annotation)}


def _is_stored_form(sent: Any, read: Any) -> bool:
    """Whether a scalar only took on the time zone or the precision of its Avro type."""
    if isinstance(sent, dt.datetime) and isinstance(read, dt.datetime):
        if read.tzinfo is not None:
            sent = in_utc(sent)
    elif not isinstance(sent, dt.time):
        if not (isinstance(sent, float) and isinstance(read, float)):
            return False
        return isnan(read) if isnan(sent) else array("f", [sent])[0] == read
    return bool(read == sent or read == sent.replace(microsecond=sent.microsecond // 1000 * 1000))
