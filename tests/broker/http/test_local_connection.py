"""HTTP requests pass through the same pipeline as requests on the data port."""

from __future__ import annotations

import asyncio
import json
from typing import TYPE_CHECKING

import pytest

from streambus_broker import Broker, BrokerConfig
from streambus_broker.errors import RefusedError
from streambus_broker.http.local_connection import LocalConnection
from streambus_broker.security.principal import Principal
from streambus_protocol import (
    ACKS_ALL,
    AlterGrantsRequest,
    AlterGrantsResponse,
    CreateTopicsRequest,
    CreateTopicsResponse,
    ErrorCode,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    NewTopic,
    ProducePartition,
    ProduceRequest,
    ProduceResponse,
    decode_columns,
    encode_batch,
)
from tests.broker.conftest import config_for
from tests.broker.secured import Certificates

if TYPE_CHECKING:
    from pathlib import Path

CREATE = CreateTopicsRequest((NewTopic("orders", 1, 1, {}),), 10_000, validate_only=False)
FETCH = FetchRequest(0, 0, 1 << 20, (FetchPartition("orders", 0, 0, -1, 1 << 20),))


def test_local_connection_creates_writes_and_reads(tmp_path: Path) -> None:
    async def visit() -> list[bytes | None]:
        async with Broker(config_for(tmp_path)) as broker:
            visitor = LocalConnection(broker, None, "127.0.0.1")
            created = await visitor.request(CREATE, CreateTopicsResponse)
            assert created.topics[0].error == 0
            batch = encode_batch([b"one", b"two"], base_timestamp_ms=1)
            produce = ProduceRequest(ACKS_ALL, 10_000, (ProducePartition("orders", 0, batch),))
            produced = await visitor.request(produce, ProduceResponse)
            assert (produced.partitions[0].error, produced.partitions[0].base_offset) == (0, 0)
            fetched = await visitor.request(FETCH, FetchResponse)
            return list(decode_columns(fetched.partitions[0].batches).values)

    assert asyncio.run(visit()) == [b"one", b"two"]


@pytest.fixture
def secured(tmp_path: Path) -> BrokerConfig:
    security = Certificates(tmp_path / "security").broker(1)
    return config_for(tmp_path / "data", security=security)


def test_local_connection_has_the_callers_permissions_and_is_audited(
    secured: BrokerConfig, tmp_path: Path
) -> None:
    async def visit() -> None:
        async with Broker(secured) as broker:
            assert broker.node.server.credentials is not None
            domain = broker.node.server.credentials.principal.domain
            admin = LocalConnection(broker, Principal(domain, "user", "admin"), "127.0.0.1")
            alice = LocalConnection(broker, Principal(domain, "user", "alice"), "127.0.0.2")
            await admin.request(CREATE, CreateTopicsResponse)
            with pytest.raises(RefusedError, match="alice may not read topic orders") as refused:
                await alice.request(FETCH, FetchResponse)
            assert refused.value.code is ErrorCode.NOT_ALLOWED
            with pytest.raises(RefusedError, match="streambus grant alice read orders"):
                alice.authorize(FETCH)
            grant = AlterGrantsRequest("alice", ("read orders",), ())
            await admin.request(grant, AlterGrantsResponse)
            assert (await alice.request(FETCH, FetchResponse)).partitions[0].error == 0
            nobody = LocalConnection(broker, None, "127.0.0.3")
            with pytest.raises(RefusedError, match="the client is not authenticated"):
                await nobody.request(FETCH, FetchResponse)

    asyncio.run(visit())
    logs = sorted((tmp_path / "data" / "audit").glob("*.jsonl"))
    text = "".join(each.read_text() for each in logs)
    entries = [json.loads(line) for line in text.splitlines()]
    assert any("create_topics" in json.dumps(each) for each in entries)
    assert any("127.0.0.2" in json.dumps(each) for each in entries)
