"""The semantics of each schema format; runs in the worker process alone.

Every format offers the same: `Format`.
"""

from __future__ import annotations

from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Any, Protocol

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence

KINDS = {
    "AVRO": "streambus_broker.schemas.formats.avro",
    "JSON": "streambus_broker.schemas.formats.json_schema",
    "PROTOBUF": "streambus_broker.schemas.formats.protobuf",
}
"""Where each kind of schema is read; loaded with the first schema of the kind."""


class InvalidSchemaError(ValueError):
    """A text is no schema of its kind; the message says why."""


class Source(NamedTuple):
    """A schema as it is written, with all that it uses.

    Attributes:
        text: The schema.
        others: (name, text) of its direct and indirect references, each after its own dependencies.
    """

    text: str
    others: Sequence[tuple[str, str]] = ()


class Format(Protocol):
    """How one kind of schema is read, compared and used."""

    def parse(self, source: Source) -> Any:
        """Read a schema.

        Raises:
            InvalidSchemaError: It is none.
        """

    def objection(self, parsed: Any) -> str:
        """Say why a readable schema may not be added; empty if it may.

        Older registries took such schemas, and stored records name them. So they may be imported.
        """

    def normal(self, parsed: Any) -> bytes:
        """Write a schema so that equal ones are equal byte for byte."""

    def shown(self, parsed: Any, text: str) -> str:
        """Give the text to keep: as it was sent, but for descriptors, which nobody can read."""

    def differences(self, reader: Any, writer: Any) -> list[str]:
        """Say why a reader with one schema cannot read all records written with the other."""

    def decode(self, parsed: Any, data: bytes) -> str:
        """Turn a record's bytes behind the schema's id into JSON text.

        Raises:
            ValueError: They do not fit the schema.
        """


@cache
def format_of(kind: str) -> Format:
    """Load the parser for a kind of schema.

    Raises:
        ImportError: Its libraries are not installed.
    """
    module: Any = import_module(KINDS[kind])
    return module  # type: ignore[no-any-return]  # a module that has these functions
