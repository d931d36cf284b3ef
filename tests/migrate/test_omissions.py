"""A migration reports the settings and metadata that it does not copy."""

from streambus_client import Admin
from tests.migrate.cluster import fill
from tests.support.classic_groups import commit, connect


def test_settings_and_offset_metadata_are_reported(source, move):
    with connect(source) as client, Admin(source.address) as admin:
        client.create("t", 2)
        fill(client, "t", 1, b"a", b"b")
        assert commit(client, 1) == 0
        assert "not copied" not in move.make_plan()
        admin.alter_group_settings("g", {"session_timeout_ms": 50_000})
        admin.alter_broker_settings(None, {"default_flush_ms": 5})
        said = move.make_plan()
        assert "settings of group g are not copied: consumer.session.timeout.ms" in said
        assert "settings of all brokers are not copied: log.flush.interval.ms" in said
        move.move()
        assert "metadata" not in move.run("groups")
        assert commit(client, 2, metadata="state") == 0
        assert "group g: 1 offsets were copied without their metadata" in move.run("groups")
