"""With old metadata an async ``submit`` waited for a broker, although its buffer had room."""

from __future__ import annotations

from typing import TYPE_CHECKING

import anyio
import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, AsyncProducer
from tests.support.ports import free_ports

if TYPE_CHECKING:
    from pathlib import Path


@pytest.mark.parametrize("many", [False, True])
def test_the_record_is_buffered_and_sent_later(tmp_path: Path, *, many: bool) -> None:
    async def scenario() -> None:
        async with AsyncProducer(broker.address, metadata_age_ms_max=100) as producer:
            await producer.send("t", b"")
            broker.stop()
            await anyio.sleep(0.11)  # the producer's metadata is too old after this
            try:
                with anyio.fail_after(10):
                    await (producer.submit_many("t", [b""]) if many else producer.submit("t", b""))
            finally:
                broker.start()
            await producer.flush()
            assert (await producer.send("t", b"")).offset == 2

    with EmbeddedBroker(data_dir=str(tmp_path), listen=f"127.0.0.1:{free_ports(1)[0]}") as broker:
        with Admin(broker.address) as admin:
            admin.create_topic("t")
        anyio.run(scenario)
