from __future__ import annotations

from typing import TYPE_CHECKING

import msgpack
import pytest

from streambus_broker import BrokerConfig
from streambus_broker.embedded import EmbeddedBroker
from streambus_storage import LSMTree
from tests.broker.raw import RawClient

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

NO_RETENTION_RUN_MS = 24 * 3_600_000
"""Many test records have timestamps in 1970. By default, a broker deletes them after a minute."""


def config_for(path: Path, **settings: object) -> BrokerConfig:
    given: dict[str, object] = {"data_dir": str(path), "listen": "127.0.0.1:0", "http": "off"}
    given["retention_check_ms"] = NO_RETENTION_RUN_MS
    return BrokerConfig(**(given | settings))  # type: ignore[arg-type]  # by keyword


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[EmbeddedBroker]:
    with EmbeddedBroker(config_for(tmp_path / "data")) as running:
        yield running


@pytest.fixture
def change_format() -> Callable[[Path], None]:
    """Write a format version of the future into a metadata tree."""

    def change(path: Path) -> None:
        with LSMTree.open(str(path)) as tree:
            tree.put(b"cluster/identity", msgpack.packb([99]), sync=True)

    return change


@pytest.fixture
def client(broker: EmbeddedBroker) -> Iterator[RawClient]:
    with RawClient(broker.address) as connected:
        yield connected
