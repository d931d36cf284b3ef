"""A real data directory keeps its claim on the store across restarts, and its copy has none."""

import shutil
import sys

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin
from streambus_client.errors import BrokerError
from tests.support.waiting import wait_until


def test_only_a_copied_directory_needs_a_take_over(tmp_path, monkeypatch):
    data, store = tmp_path / "data", tmp_path / "store"
    store.mkdir()

    def start(**options):
        with EmbeddedBroker(data_dir=str(data)) as broker, Admin(broker.address) as admin:
            return admin.start_tiering(str(store), **options)

    start()
    start()
    if sys.platform == "linux":
        monkeypatch.setattr("socket.gethostname", lambda: "another-container")
        start()
    shutil.copytree(data.rename(tmp_path / "original"), data)
    with pytest.raises(BrokerError, match="--take-over"):
        start()
    with (
        EmbeddedBroker(data_dir=str(data), retention_check_ms=1000) as broker,
        Admin(broker.address) as admin,
    ):
        wait_until(lambda: "tier_suspended" in str(admin.cluster_health()), pause_s=0.1)
        assert not admin.start_tiering(str(store), take_over=True).is_suspended
        wait_until(lambda: not admin.describe_tiering().problems, "the next check", pause_s=0.1)
