"""A replay from the console reaches other brokers, with no more than its user's permissions."""

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, Producer, TopicPartition
from tests.broker.conftest import config_for
from tests.broker.console.test_changes import Browser
from tests.broker.secured import Certificates
from tests.client.admin.test_replay import letter_headers
from tests.support.waiting import wait_until

LETTER = {"name": "dead", "group": "billing", "partition": "0", "offset": "0"}


def test_replay_through_another_broker_keeps_the_users_permissions(tmp_path):
    certificates = Certificates(tmp_path / "certificates")
    root = certificates.user("admin")
    with (
        EmbeddedBroker(config_for(tmp_path / "1", security=certificates.broker(1))) as leader,
        Admin(leader.address, security=root) as admin,
    ):
        admin.create_topic("orders")
        admin.create_topic("dead")
        for group in ("billing", "billing.audit", "confidential"):
            admin.reset_group(group, {TopicPartition("orders", 0): 0})
        with Producer(leader.address, security=root) as producer:
            producer.send("dead", b"v", headers=letter_headers())
        reading = ["read dead", "read orders", "read group:billing*"]
        admin.alter_grants("reader", add=[*reading, "write other"])
        admin.alter_grants("writer", add=[*reading, "write orders"])
        config = config_for(
            tmp_path / "2",
            node_id=2,
            join=leader.address,
            security=certificates.broker(2),
            http="127.0.0.1:0",
            console_writes=True,
        )
        with EmbeddedBroker(config) as other:
            reader, writer = (
                Browser(other.http_address, certificates.user(name).context())
                for name in ("reader", "writer")
            )
            wait_until(lambda: "billing.audit" in writer.send("replay", **LETTER).text)
            assert "confidential" not in writer.send("replay", **LETTER).text
            assert "may not write topic orders" in reader.send("replay", **LETTER, sure="1").text
            assert writer.send("replay", **LETTER, sure="1").status == 303
            assert not admin.replay_dead_letters("billing", "dead").replayed
            assert len(leader.records("orders", count=1, security=root)) == 1
