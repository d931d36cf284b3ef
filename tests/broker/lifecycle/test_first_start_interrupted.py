"""A broker that was killed during its first start must not refuse its directory forever.

Its identity is written into two trees. Between the two writes, the directory looked like one whose
metadata was lost.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.quorum.identity import load_identity, store_identity
from streambus_storage import LSMTree
from streambus_storage.errors import ClosedError
from streambus_storage.testing import SimulatedWorld

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture
def world() -> SimulatedWorld:
    return SimulatedWorld(1)


@pytest.fixture
def trees(world: SimulatedWorld) -> Iterator[tuple[LSMTree, LSMTree]]:
    with (
        LSMTree.open("/meta", world.options()) as meta,
        LSMTree.open("/data", world.options()) as data,
    ):
        yield meta, data


def test_a_directory_with_half_an_identity_and_nothing_else_is_new(
    world: SimulatedWorld, trees: tuple[LSMTree, LSMTree]
) -> None:
    meta, data = trees
    identity = load_identity(meta, data, "/", 1, world.random)
    meta.close()
    with pytest.raises(ClosedError):
        store_identity(meta, data, identity, "group", (1,))
    assert data.first() is not None, "half of it was written"
    with LSMTree.open("/meta", world.options()) as meta:
        identity = load_identity(meta, data, "/", 1, world.random)
        assert not identity.group
        store_identity(meta, data, identity, "group", (1,))
        assert load_identity(meta, data, "/", 1, world.random).group == "group"
