"""A user who logs in to the new cluster with a password can restore the old cluster's users."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING

from streambus_broker.controller.state import ClusterState
from streambus_broker.controller.users import Users
from streambus_client import Admin
from streambus_protocol.sasl import SCRAM_SHA_256, make_keys
from tests.broker.security.test_logins import World

if TYPE_CHECKING:
    from pathlib import Path


def test_password_login_survives_a_restore(tmp_path: Path) -> None:
    shop = {SCRAM_SHA_256: make_keys(SCRAM_SHA_256, "secret of the shop", b"s" * 16, 4096)}
    saved = ClusterState(users=Users(b"r" * 32, {"shop": shop})).encode()
    with ExitStack() as held:
        world = World(tmp_path, held)
        with Admin(world.address, security=world.security()) as ann:
            ann.begin_restore(saved)
            ann.end_restore(saved)
        with Admin(world.address, security=world.security()) as ann:
            assert {"ann", "shop"} <= {each.name for each in ann.list_users()}
        with Admin(world.address, security=world.security("shop", "secret of the shop")) as shop_:
            assert shop_.list_topics() == []
