"""Validation of keys and values, and computation of key ranges.

Keys are bytes, ordered as bytes. The empty key is allowed, and sorts first.
Ranges are half-open, ``start <= key < stop``, everywhere in this package.
"""

from __future__ import annotations

from numbers import Number
from typing import Protocol

from streambus_storage._options import KEY_BYTES_MAX, VALUE_BYTES_MAX
from streambus_storage.errors import InvalidArgumentError, InvalidTypeError

END_OF_KEYS = b"\xff" * (KEY_BYTES_MAX + 1)
"""Greater than every valid key; the upper bound of an unbounded range."""

UNCHECKED_BYTES_MAX = VALUE_BYTES_MAX - 1
"""Values up to this length skip the full check in `as_value`.

The bound is one below the real limit, because CPython compares integers below 2 ** 30 faster.
"""


class Buffer(Protocol):
    """A bytes-like object, as `collections.abc.Buffer` describes it."""

    def __buffer__(self, flags: int, /) -> memoryview: ...


def copy_bytes(value: object, name: str) -> bytes:
    """Copy a bytes-like object: anything that `memoryview` accepts, except a number or a string.

    Args:
        value: The object. Its items are copied in C order.
        name: What the error calls it, such as "a key".

    Raises:
        InvalidTypeError: The object is not bytes-like, or is an array of Python objects.
        InvalidArgumentError: Its memory is not available, as in a closed `mmap`.
    """
    if type(value) is bytes or type(value) is bytearray:
        return bytes(value)
    problem = f"{name} must be bytes-like, not {type(value).__name__}"
    if isinstance(value, str | Number):  # NumPy's scalars expose their memory, too
        raise InvalidTypeError(problem)
    try:
        view = memoryview(value)  # type: ignore[arg-type]  # raises for any other type
    except TypeError:
        raise InvalidTypeError(problem) from None
    except (ValueError, BufferError) as exc:
        raise InvalidArgumentError(f"{name} cannot be read: {exc}") from exc
    with view:
        if "O" in view.format and "O" in "".join(view.format.split(":")[::2]):  # not a field's name
            raise InvalidTypeError(f"{problem} of Python objects")
        return view.tobytes()


def as_key(key: Buffer) -> bytes:
    """Return ``key`` as bytes.

    Raises:
        InvalidTypeError: The argument is not bytes-like.
        InvalidArgumentError: The argument is longer than `KEY_BYTES_MAX`.
    """
    if type(key) is not bytes:
        key = copy_bytes(key, "a key")
    if len(key) > KEY_BYTES_MAX:
        raise InvalidArgumentError(
            f"key of {len(key)} bytes exceeds the maximum of {KEY_BYTES_MAX}"
        )
    return key


def as_value(value: Buffer) -> bytes:
    """Return ``value`` as bytes (copied only if it is mutable).

    Raises:
        InvalidTypeError: The argument is not bytes-like.
        InvalidArgumentError: The argument is longer than `VALUE_BYTES_MAX`.
    """
    if type(value) is not bytes:
        value = copy_bytes(value, "a value")
    if len(value) > VALUE_BYTES_MAX:
        raise InvalidArgumentError(
            f"value of {len(value)} bytes exceeds the maximum of {VALUE_BYTES_MAX}"
        )
    return value


def as_bound(bound: Buffer) -> bytes:
    """Return the bound of a range as bytes.

    A bound may exceed the maximum key length. Such a bound is shortened to one that compares the
    same way with every valid key.

    Raises:
        InvalidTypeError: The argument is not bytes-like.
    """
    if type(bound) is not bytes:
        bound = copy_bytes(bound, "a bound")
    if len(bound) <= KEY_BYTES_MAX:
        return bound
    return successor(bound[:KEY_BYTES_MAX]) if bound < END_OF_KEYS else END_OF_KEYS


def as_range(start: Buffer | None, stop: Buffer | None) -> tuple[bytes, bytes]:
    """Return a half-open range as bytes; a None bound means unbounded.

    Raises:
        InvalidTypeError: A bound is not bytes-like.
        InvalidArgumentError: The range is inverted. (An empty one, start == stop, is fine.)
    """
    low = b"" if start is None else as_bound(start)
    high = END_OF_KEYS if stop is None else as_bound(stop)
    if low > high:
        raise InvalidArgumentError(f"inverted range: start {low!r} is after stop {high!r}")
    return low, high


def prefix_stop(prefix: bytes) -> bytes:
    """Return the smallest key greater than every key that starts with ``prefix``."""
    stripped = prefix.rstrip(b"\xff")
    if not stripped:
        return END_OF_KEYS
    return stripped[:-1] + bytes((stripped[-1] + 1,))


def prefix_bounds(prefix: Buffer) -> tuple[bytes, bytes]:
    """Return the half-open range of the keys that begin with ``prefix``.

    Raises:
        InvalidTypeError: The argument is not bytes-like.
    """
    low = as_bound(prefix)
    return low, prefix_stop(low) if len(low) <= KEY_BYTES_MAX else low


def bounds(start: Buffer | None, stop: Buffer | None, prefix: Buffer | None) -> tuple[bytes, bytes]:
    """Combine a scan's ``start``, ``stop`` and ``prefix`` into one half-open range.

    Raises:
        InvalidTypeError: A bound is not bytes-like.
        InvalidArgumentError: start is after stop.
    """
    if start is None and stop is None and prefix is not None:
        return prefix_bounds(prefix)
    low, high = as_range(start, stop)
    if prefix is not None:
        first, end = prefix_bounds(prefix)
        low, high = max(low, first), min(high, end)
    return low, high


def successor(key: bytes) -> bytes:
    """Return the smallest key after ``key``, to make an inclusive upper bound exclusive."""
    return key + b"\x00"
