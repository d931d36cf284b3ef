"""Keys under a hidden prefix: views of a part of a tree, and named trees within one.

A named tree is the keys under ``0xff``, its name as UTF-8, ``0xff``. UTF-8 has no byte ``0xff``, so
no such prefix begins another, and a name can be read off any key.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Generic, TypeVar

from streambus_storage._keys import END_OF_KEYS, as_bound, as_key, bounds, prefix_stop
from streambus_storage.errors import InvalidArgumentError, InvalidTypeError

if TYPE_CHECKING:
    from streambus_storage._env.filesystem import Buffer

View = TypeVar("View", covariant=True)

FRAME = b"\xff"


class Divisible(Generic[View]):
    """A store that offers views of its parts. Subclasses say how one is made."""

    __slots__ = ()

    def prefixed(self, prefix: Buffer) -> View:
        """Return a view of the keys that begin with ``prefix``, which they are without in it.

        Raises:
            InvalidTypeError: It is not bytes-like.
            InvalidArgumentError: It is too long.
        """
        raise NotImplementedError  # pragma: no cover - each subclass has its own

    def named(self, name: str) -> View:
        """Return the part that is the tree of this name; it need not be created.

        Raises:
            InvalidTypeError: It is no text.
            InvalidArgumentError: It is empty, or too long for a key.
        """
        return self.prefixed(named_prefix(name))


def named_prefix(name: str) -> bytes:
    """Return the prefix of a named tree's keys. Raises as `Divisible.named`."""
    if not isinstance(name, str):
        raise InvalidTypeError(f"a tree's name must be text, not {type(name).__name__}")
    if not name:
        raise InvalidArgumentError("a tree's name must not be empty")
    try:
        return FRAME + name.encode() + FRAME
    except UnicodeEncodeError as exc:
        raise InvalidArgumentError(f"a tree's name must be valid UTF-8, unlike {name!r}") from exc


def name_of(key: bytes) -> str | None:
    """Return the name of the tree to which a key belongs, if it does."""
    name, frame, _ = key[1:].partition(FRAME)
    if not (key.startswith(FRAME) and name and frame):
        return None
    try:
        return name.decode()
    except UnicodeDecodeError:
        return None


def prefixed_key(prefix: bytes, key: Buffer) -> bytes:
    """Return the whole key. Raises as `as_key`, if the whole is too long, too."""
    return as_key(prefix + as_key(key)) if prefix else as_key(key)


def prefixed_bounds(
    own: bytes, start: Buffer | None, stop: Buffer | None, prefix: Buffer | None
) -> tuple[bytes, bytes]:
    """Return the bounds of a range under the prefix ``own``; raises as `bounds`."""
    low, high = bounds(start, stop, prefix)
    if not own:
        return low, high
    return as_bound(own + low), prefix_stop(own) if high == END_OF_KEYS else as_bound(own + high)
