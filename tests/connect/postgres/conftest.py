import pytest

from tests.connect.postgres.driver import Driver


@pytest.fixture
def shop(postgres):
    """A source on an empty database, without a broker."""
    driver = Driver(postgres.create_database())
    yield driver
    driver.stop()
    Driver(postgres.url()).sql(
        "select pg_drop_replication_slot(slot_name) from pg_replication_slots",
        f"drop database {driver.url.rpartition('/')[2]} with (force)",
    )
