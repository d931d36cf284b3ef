"""The rule for which objects count as bytes."""

from __future__ import annotations

from numbers import Number


def as_bytes(value: object) -> bytes | None:
    """Return a bytes-like object as ``bytes``, copied in C order; None for any other object.

    Bytes-like is whatever ``memoryview`` accepts, except a number, a string, and an array of Python
    objects, whose memory holds only pointers.
    """
    if type(value) is bytes:
        return value
    if isinstance(value, str | Number):  # NumPy's scalars expose their memory, too
        return None
    try:
        with memoryview(value) as view:  # type: ignore[arg-type]  # raises for any other type
            has_pointers = "O" in "".join(view.format.split(":")[::2])  # without the field names
            return None if has_pointers else view.tobytes()
    except TypeError, ValueError, BufferError:
        return None
