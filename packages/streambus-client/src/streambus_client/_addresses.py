"""Parsing of broker addresses: ``host:port``, comma-separated or as a sequence."""

from __future__ import annotations

import re
import string
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from streambus_client.errors import InvalidArgumentError
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence

DEFAULT_PORT = 9092
_NEVER_IN_HOST = frozenset(string.whitespace + "=;'\"")


class Address(NamedTuple):
    """A broker's host and port."""

    host: str
    port: int

    def __str__(self) -> str:
        """Format as ``host:port``, with brackets around an IPv6 host."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_addresses(brokers: str | Sequence[str]) -> tuple[Address, ...]:
    """Parse bootstrap servers: one comma-separated string, or a sequence of strings.

    Args:
        brokers: ``"host"``, ``"host:port"``, ``"[v6]:port"``, separated by commas. The default port
            is 9092. Duplicates are dropped and order is preserved.

    Raises:
        InvalidArgumentError: there is no address, or an address is malformed.
    """
    if isinstance(brokers, Mapping | bytes) or not isinstance(brokers, str | Iterable):
        raise InvalidArgumentError(
            "brokers",
            f'is {type(brokers).__name__}; write "host:9092,other:9092", and settings as keyword '
            'arguments, as in Producer("host:9092", acks="all")',
        )
    texts = brokers.split(",") if isinstance(brokers, str) else list(brokers)
    parsed: dict[Address, None] = {}
    for text in texts:
        if not isinstance(text, str):
            raise InvalidArgumentError("brokers", f'has {text!r}; write it as "host:9092"')
        for part in text.split(","):
            if part.strip():
                parsed[_parse_one(part.strip())] = None
    if not parsed:
        raise InvalidArgumentError("brokers", "is empty; name at least one, as HOST:PORT")
    return tuple(parsed)


def _parse_one(text: str) -> Address:
    if "/" in text or "@" in text:
        _, _, rest = text.rpartition("//")
        plain = rest.rpartition("@")[2].partition("/")[0]
        raise InvalidArgumentError("brokers", f"{text!r} is a URL; write {plain!r}")
    host, separator, port_text = text.rpartition(":")
    if text.startswith("["):
        host, closing, rest = text[1:].partition("]")
        if not closing or (rest and not rest.startswith(":")):
            raise InvalidArgumentError("brokers", f"{text!r} is not [IPV6]:PORT")
        port_text = rest[1:] if rest else str(DEFAULT_PORT)
    elif not separator or text.count(":") > 1:
        host, port_text = text, str(DEFAULT_PORT)
    is_host = host and host.isprintable() and not set(host) & _NEVER_IN_HOST
    if not is_host or not re.fullmatch("[0-9]{1,9}", port_text):
        raise InvalidArgumentError("brokers", f"{text!r} is not HOST:PORT")
    port = int(port_text)
    if not 1 <= port <= 65535:
        raise InvalidArgumentError("brokers", f"{text!r} has port {port}; ports are 1 to 65535")
    return Address(host, port)
