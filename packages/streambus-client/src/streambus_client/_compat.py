"""Former names, which programs written against an earlier release still use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from streambus_client._types import RecordColumns


class AsyncConsumerAliases:
    """Former members of `AsyncConsumer`."""

    batches: Callable[..., AsyncIterator[RecordColumns[Any, Any]]]

    async def next_columns(self, timeout: float | None) -> RecordColumns[Any, Any] | None:  # noqa: ASYNC109 - its released name
        """Return the next item of ``batches``; None after ``timeout`` seconds without a record."""
        return await anext(self.batches(timeout), None)
