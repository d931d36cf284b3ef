"""Gives a consumer a decoder as soon as it reads a typed topic."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from streambus_client._types import ReadableTopic

if TYPE_CHECKING:
    from streambus_client._typed.decoder import Decoder


class TypedReader:
    """A base class of all consumers."""

    _decoder: Decoder | None = None  # None until the consumer is given a `Topic`

    def _declare_types(self, topics: Any) -> Any:
        """Remember the types of the `Topic` objects in an argument; plain names change nothing.

        The argument is a topic, several topics, or (topic, partition) pairs. It is returned for
        validation, as a list if it was iterable.
        """
        if isinstance(topics, Iterable) and not isinstance(topics, str | bytes):
            topics = list(topics)
        items = topics if isinstance(topics, list) else [topics]
        named = [each[0] if isinstance(each, tuple | list) and each else each for each in items]
        typed: list[Any] = [each for each in named if isinstance(each, ReadableTopic)]
        if typed:
            from streambus_client._typed.decoder import Decoder  # only typed consumers need it

            self._decoder = self._decoder or Decoder()
            self._decoder.add(typed)
        return topics
