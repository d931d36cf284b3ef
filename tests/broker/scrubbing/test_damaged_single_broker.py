"""The only broker met damaged records while it replayed its metadata, and then waited forever.

It neither served nor exited. Now it reads fewer records at its start. If it needs a damaged one, it
exits and names the remedy.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.errors import DataDirectoryError
from streambus_client import Admin, Consumer, Producer
from streambus_storage import repair
from tests.broker.conftest import config_for
from tests.cluster.disks.test_scrubbing import largest_table

if TYPE_CHECKING:
    from pathlib import Path

    from streambus_broker.config import BrokerConfig

COUNT = 20


def value(number: int) -> bytes:
    return b"<%02d>" % number * 10_000


def damaged(config: BrokerConfig, number: int) -> None:
    """Write `COUNT` batches, stop the broker, and damage one of them."""
    with EmbeddedBroker(config) as embedded:
        with Admin(embedded.address) as admin:
            admin.create_topic("t", partitions=1)
        with Producer(embedded.address) as producer:
            for each in range(COUNT):
                producer.send("t", value(each))
        assert embedded.broker is not None
        embedded.broker.data_tree.compact()
        table = largest_table(embedded.broker.data_tree)
    table.write_bytes(table.read_bytes().replace(value(number)[:8], b"damaged!", 1))


def value_at(address: str, offset: int) -> bytes | None:
    with Consumer(address, "t", start=offset) as consumer:
        return consumer.poll(timeout=30)[0].value


def test_mid_log_corruption_does_not_prevent_startup(tmp_path: Path) -> None:
    config = config_for(tmp_path)
    damaged(config, 3)
    with EmbeddedBroker(config) as embedded:
        assert value_at(embedded.address, 4) == value(4)


@pytest.mark.parametrize("number", [0, COUNT - 1])
def test_damage_at_an_end_of_a_log_names_a_remedy_that_works(tmp_path: Path, number: int) -> None:
    config = config_for(tmp_path)
    damaged(config, number)
    with pytest.raises(DataDirectoryError, match="storage verify"), EmbeddedBroker(config):
        pass
    repair(f"{config.data_dir}/data")
    with EmbeddedBroker(config) as embedded:
        assert value_at(embedded.address, 4) == value(4)
