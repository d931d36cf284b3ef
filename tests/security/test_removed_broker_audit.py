"""After a broker was removed, ``audit verify`` waited for its log forever."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin
from tests.broker.conftest import config_for
from tests.broker.secured import Certificates
from tests.broker.security.test_audit import tell_the_cluster
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path


def test_verify_misses_the_log_of_an_absent_broker_until_it_is_removed(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path / "certificates")
    with (
        EmbeddedBroker(config_for(tmp_path / "1", security=certificates.broker(1))) as first,
        Admin(first.address, security=certificates.user("admin")) as admin,
    ):
        joining = {"node_id": 2, "join": first.address, "security": certificates.broker(2)}
        with EmbeddedBroker(config_for(tmp_path / "2", **joining)) as second:
            inside = second.broker
            assert inside is not None
            wait_until(lambda: inside.health().ready)
            tell_the_cluster(second)
        wait_until(lambda: len(admin.cluster().brokers) == 1)
        assert [each.broker_id for each in admin.verify_audit() if each.problems] == [2]
        admin.alter_member(2, "remove")
        assert [(each.broker_id, each.problems) for each in admin.verify_audit()] == [(1, ())]
