"""The errors of connectors.

A plugin selects the runtime's response by the class that it raises. Any exception other than
`FatalError` and `InvalidRecordError` counts as an outage: the connector restarts from its stored
position, with backoff and without limit.
"""

from __future__ import annotations

import copyreg
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping


class ConnectError(Exception):
    """The base class of connector errors. They are logged without a traceback.

    Attributes:
        remedy: What an operator should do, if that is known. The message ends with it.
    """

    remedy = ""

    def __init__(self, *args: object, remedy: str = "") -> None:
        super().__init__(*(("; ".join([*map(str, args), remedy]),) if remedy else args))
        if remedy:
            self.remedy = remedy

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the error by its message and attributes."""
        return copyreg.__newobj__, (type(self), *self.args), self.__dict__  # type: ignore[attr-defined]  # its stubs miss it


class OutageError(ConnectError):
    """The external system is unavailable, or needs a repair. The connector retries."""


class ConflictError(ConnectError):
    """Another writer has changed the stored position, so nothing was written."""


class FatalError(ConnectError):
    """Retrying cannot help. The connector stops; pass a ``remedy``."""


class GapError(FatalError):
    """Data after the stored position is gone. Only ``streambus connect reset`` accepts that."""


class ConfigError(FatalError):
    """A setting is invalid.

    Attributes:
        key: The setting's name.
        problem: The rest of the sentence, including ``remedy``. It never contains a secret.
    """

    def __init__(self, key: str, problem: str, *, remedy: str = "") -> None:
        self.key = key
        self.remedy = remedy
        self.problem = f"{problem}; {remedy}" if remedy else problem
        super().__init__(key, self.problem)

    def __str__(self) -> str:
        return f"{self.key} {self.problem}"


class InvalidRecordError(ConnectError):
    """A sink can never accept one of the given records, and has written none of them.

    Attributes:
        records: The reason for each invalid record, by topic, partition and offset. If it is
            empty, the runtime finds the records by bisection.
    """

    def __init__(
        self, reason: str, records: Mapping[tuple[str, int, int], str] | None = None
    ) -> None:
        super().__init__(reason)
        self.records = records or {}
