"""`pack_value` matches msgpack and is reentrant."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgpack
import pytest

from streambus_protocol import pack_value

if TYPE_CHECKING:
    from collections.abc import Iterator


def test_packing_is_reentrant() -> None:
    """The garbage collector runs finalizers at any allocation, and these let other threads run."""
    inner: list[bytes] = []

    class Interrupted(tuple[int, ...]):
        __slots__ = ()

        def __iter__(self) -> Iterator[int]:
            inner.append(pack_value([b"of another thread"]))
            return super().__iter__()

    assert pack_value(["head", Interrupted((3, 1, 0))]) == msgpack.packb(["head", [3, 1, 0]])
    assert inner == [msgpack.packb([b"of another thread"])]


def test_a_refused_value_leaves_nothing_behind() -> None:
    with pytest.raises(TypeError):
        pack_value([b"written already", object()])
    assert pack_value([1]) == msgpack.packb([1])
