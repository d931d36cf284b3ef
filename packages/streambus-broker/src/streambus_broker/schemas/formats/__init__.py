"""The semantics of each schema format; runs in the worker process alone.

Every format module implements `Format`.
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
"""The module for each schema type, imported on first use."""


class InvalidSchemaError(ValueError):
    """The text is not a valid schema of its type."""


class Source(NamedTuple):
    """A schema's source text, with its transitive references.

    Attributes:
        text: The schema.
        others: (name, text) of its direct and indirect references, each after its own dependencies.
    """

    text: str
    others: Sequence[tuple[str, str]] = ()


class Format(Protocol):
    """How one kind of schema is read, compared and used."""

    def parse(self, source: Source) -> Any:
        """Parse a schema.

        Raises:
            InvalidSchemaError: The schema is invalid.
        """

    def objection(self, parsed: Any) -> str:
        """Return why a schema that parses must not be registered; empty if it is acceptable.

        Older registries accepted such schemas, and stored records refer to them. Import mode
        therefore still accepts these schemas.
        """

    def normal(self, parsed: Any) -> bytes:
        """Return the canonical form, which is identical for equal schemas."""

    def normalized(self, parsed: Any) -> bytes:
        """Return a form for lookups that ignores more differences than `normal`.

        Stored digests depend on `normal`, which therefore cannot change. This form is not stored.
        """

    def shown(self, parsed: Any, text: str) -> str:
        """Return the schema text to store; a Protobuf descriptor is converted to source text."""

    def differences(self, reader: Any, writer: Any) -> list[str]:
        """List why the reader's schema cannot read all records of the writer's schema."""

    def decode(self, parsed: Any, data: bytes) -> str:
        """Decode the bytes after a record's schema id to JSON text.

        Raises:
            ValueError: The bytes do not match the schema.
        """

    def encode(self, parsed: Any, text: str, message: str) -> bytes:
        """Encode JSON text as the bytes after a record's schema id; the inverse of `decode`.

        ``message`` names a Protobuf message; if it is empty, the schema's first message is used.

        Raises:
            ValueError: The text does not match the schema.
        """


@cache
def format_of(kind: str) -> Format:
    """Load the parser for a kind of schema.

    Raises:
        ImportError: Its libraries are not installed.
    """
    module: Any = import_module(KINDS[kind])
    return module  # type: ignore[no-any-return]  # a module that has these functions
