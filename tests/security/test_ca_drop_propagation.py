"""After ``rotate --drop`` the other brokers accepted the old authority for ten more minutes."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_broker.commands.certificates import rotate
from streambus_broker.security.authority import write_files
from streambus_broker.security.loader import RELOAD_S
from streambus_protocol import MetadataRequest
from tests.broker.raw import RawClient
from tests.broker.secured import Certificates
from tests.broker.security.test_certificates import check
from tests.cluster.conftest import Cluster
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from streambus_broker.broker import Broker


def run_frequent_jobs(broker: Broker) -> None:
    """Immediately run the certificate jobs that a broker runs within ten seconds."""

    async def run() -> None:
        for job in broker.jobs.jobs:
            is_frequent = "certificate" in job.name and job.interval_s <= RELOAD_S
            if is_frequent and (waits := job.work()) is not None:
                await waits

    asyncio.run_coroutine_threadsafe(run(), broker.node.loop).result(20)


def test_a_drop_reaches_the_others_within_seconds(tmp_path: Path) -> None:
    certificates, cluster = Certificates(tmp_path / "first"), Cluster(tmp_path, free_ports(2))
    old = certificates.user("admin")
    folders = {node: certificates.broker(node) for node in (1, 2)}
    folder = (certificates.path / "broker-1").rename(certificates.path / "security")
    folders[1] = str(folder)
    write_files(folder, certificates.authority.files())

    def follows(step: Callable[[], None]) -> bool:
        step()
        theirs = (certificates.path / "broker-2" / "ca.crt").read_bytes()
        return theirs == (folder / "ca.crt").read_bytes()

    try:
        for node, each in folders.items():
            cluster.start(node, cluster.config(node, security=each))
        cluster.wait_ready()
        rotate(certificates.path)
        wait_until(lambda: follows(lambda: check(cluster.brokers[2])))
        with RawClient(cluster.addresses[1], tls=old.context()) as thief:
            assert thief.call(MetadataRequest(())).cluster_id
            rotate(certificates.path, drop=True, force=True)
            wait_until(lambda: follows(lambda: run_frequent_jobs(cluster.broker(2))), "the drop")
            assert thief.is_closed()
    finally:
        cluster.stop_all()
