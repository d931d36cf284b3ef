"""``grant alice --remove`` ended with exit code 0, and Alice kept all of her grants."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin
from tests.support.command_line import streambus

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with EmbeddedBroker() as broker, Admin(broker.address) as admin:
        for holder in ("alice", "role:billing"):
            admin.alter_grants(holder, add=["read orders"])
        yield broker.address


@pytest.mark.parametrize(
    "words",
    [
        ("grant", "alice", "--remove"),
        ("role", "billing", "--remove"),
        ("role", "billing", "", "orders"),
        ("grant", "", "read", "orders", "--remove"),
    ],
)
def test_an_incomplete_change_is_refused(address: str, words: tuple[str, ...]) -> None:
    done = streambus(*words, address=address)
    assert done.returncode == 2, done.stderr
    assert b"needs a name and a permission" in done.stderr


def test_a_missing_grant_of_a_role_points_to_the_list_of_roles(address: str) -> None:
    done = streambus("role", "empty", "read", "orders", "--remove", address=address)
    assert b"see `streambus role`" in done.stderr
