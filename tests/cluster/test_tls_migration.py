"""A running cluster switches to certificates, broker by broker, without downtime."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, Consumer, Producer
from streambus_client.errors import NotAllowedError
from tests.broker.conftest import config_for
from tests.broker.secured import Certificates
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path


def test_a_running_cluster_changes_over_to_certificates(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path / "certificates")
    admin = certificates.user("admin")
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    bootstrap = ",".join(addresses)
    voters = ",".join(f"{node}@{at}" for node, at in enumerate(addresses, 1))
    configs = [
        config_for(tmp_path / str(node), node_id=node, listen=at, voters=voters)
        for node, at in enumerate(addresses, 1)
    ]
    brokers = [EmbeddedBroker(config) for config in configs]
    sent = 0
    try:
        for broker in brokers:
            broker.start()
        with Admin(bootstrap) as plain:
            wait_until(lambda: len(plain.cluster().brokers) == 3)
            plain.create_topic("t", replication_factor=3, config={"min_insync_replicas": 2})
            with Producer(bootstrap, acks="all") as producer:
                for optional in (True, False):
                    for index, config in enumerate(configs):
                        if not optional and not index:  # the clients have changed over by now
                            producer.close()
                            plain.close()
                        brokers[index].stop()
                        changed = dataclasses.replace(
                            config,
                            security=certificates.broker(index + 1),
                            security_optional=optional,
                        )
                        brokers[index] = EmbeddedBroker(changed)
                        brokers[index].start()
                        if optional:
                            producer.send("t", b"%d" % sent)
                            wait_until(lambda: _all_in_sync(plain), timeout_s=60.0)
                        else:
                            with Producer(bootstrap, acks="all", security=admin) as secured:
                                secured.send("t", b"%d" % sent)
                            with Admin(bootstrap, security=admin) as looking:
                                wait_until(lambda: _all_in_sync(looking), timeout_s=60.0)
                        sent += 1
        with Consumer(bootstrap, "t", start="earliest", security=admin) as consumer:
            found = [record.value for _, record in zip(range(sent), consumer, strict=False)]
        assert found == [b"%d" % number for number in range(sent)]
        with Admin(bootstrap) as late, pytest.raises(NotAllowedError, match="speaks TLS"):
            late.list_topics()
    finally:
        for broker in brokers:
            broker.stop()


def _all_in_sync(admin: Admin) -> bool:
    (partition,) = admin.describe_topic("t").partitions
    return len(partition.in_sync) == 3
