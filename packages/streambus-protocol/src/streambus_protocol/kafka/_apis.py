"""Kafka's APIs, their versions and their message classes."""

from __future__ import annotations

import re
from functools import cache, cached_property
from importlib import import_module
from typing import Any

from streambus_protocol.kafka._api_table import ROWS
from streambus_protocol.kafka.errors import UnsupportedKafkaVersionError

_WORD = re.compile(r"(?<=[a-z0-9])(?=[A-Z])")

API_VERSIONS = 18


class Api:
    """One API of Kafka.

    Attributes:
        key: its number.
        name: its name, such as "Fetch".
        version_min: the first version that this codec knows.
        version_max: the last version that this codec knows.
        flexible_from: the first version with compact lengths and tagged fields, or None.
    """

    def __init__(
        self, key: int, name: str, version_min: int, version_max: int, flexible_from: int | None
    ) -> None:
        self.key = key
        self.name = name
        self.version_min = version_min
        self.version_max = version_max
        self.flexible_from = flexible_from

    def __repr__(self) -> str:
        return f"Api({self.key}, {self.name}, {self.version_min} to {self.version_max})"

    @cached_property
    def request(self) -> type[tuple[Any, ...]]:
        """The request class of this API. Its module is imported on first use."""
        return self._message("Request")

    @cached_property
    def response(self) -> type[tuple[Any, ...]]:
        """The response class of this API. Its module is imported on first use."""
        return self._message("Response")

    def is_flexible(self, version: int) -> bool:
        """Whether a version has compact lengths and tagged fields."""
        return self.flexible_from is not None and version >= self.flexible_from

    def check(self, version: int) -> None:
        """Check that this codec supports the given version of the API.

        Raises:
            UnsupportedKafkaVersionError: the version is outside the supported range.
        """
        if not self.version_min <= version <= self.version_max:
            known = f"only {self.name} versions {self.version_min} to {self.version_max} are known"
            raise UnsupportedKafkaVersionError(self.key, version, known)

    def _message(self, side: str) -> type[tuple[Any, ...]]:
        module = _WORD.sub("_", self.name).lower()
        declared = import_module(f"streambus_protocol.kafka.messages.{module}")
        message: type[tuple[Any, ...]] = getattr(declared, self.name + side)
        return message


APIS: dict[int, Api] = {row[0]: Api(*row) for row in ROWS}
"""Every API that this codec knows, by its key."""
_BY_NAME = {api.name: api for api in APIS.values()}


def find_api(key: int, version: int) -> Api:
    """Find the API of a request.

    Raises:
        UnsupportedKafkaVersionError: the API key or the version is not supported.
    """
    api = APIS.get(key)
    if api is None:
        raise UnsupportedKafkaVersionError(key, version, "the API is unknown here")
    api.check(version)
    return api


@cache
def api_of_message(message: type[tuple[Any, ...]]) -> Api:
    """Find the API that a message class belongs to.

    Raises:
        TypeError: the class is neither a request nor a response.
    """
    name = message.__name__
    api = _BY_NAME.get(name.removesuffix("Request").removesuffix("Response"))
    if api is None or message not in (api.request, api.response):
        raise TypeError(f"{name} is neither a request nor a response of Kafka")
    return api
