"""A failure in a background job or a single request affects nothing else."""

from __future__ import annotations

import asyncio
import io
import json
from typing import TYPE_CHECKING, Any

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import ErrorCode, MetadataRequest
from tests.broker.conftest import config_for
from tests.broker.raw import RawClient
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path


def test_a_failing_job_is_named_and_tried_again(tmp_path: Path) -> None:
    log = io.StringIO()
    with EmbeddedBroker(config_for(tmp_path), log_stream=log) as embedded:
        broker = embedded.broker
        assert broker is not None
        fixed = False

        def work() -> None:
            if not fixed:
                raise ValueError("injected")

        async def begin() -> None:
            broker.jobs.every(0.01, "injected_job", work)

        asyncio.run_coroutine_threadsafe(begin(), broker.node.loop).result(20)
        wait_until(lambda: "injected_job" in broker.jobs.failing)
        health = broker.health()
        assert health.ready
        assert "injected_job: ValueError('injected')" in str(health)
        with RawClient(embedded.address) as client:
            client.create_topic("t")
            assert client.produce("t", b"v").error == 0
        fixed = True
        wait_until(lambda: not broker.jobs.failing)
    events = [json.loads(line) for line in log.getvalue().splitlines()]
    assert any(event["event"] == "background work failed" for event in events)


def test_an_error_in_the_creation_of_a_topic_ends_one_request(tmp_path: Path) -> None:
    with EmbeddedBroker(config_for(tmp_path, auto_create_topics=True)) as embedded:
        broker = embedded.broker
        assert broker is not None
        propose = broker.quorum.propose

        async def broken(*_: Any, **__: Any) -> Any:
            raise ValueError("injected")

        with RawClient(embedded.address) as client:
            broker.quorum.propose = broken  # type: ignore[method-assign]  # of this one
            answer = client.call(MetadataRequest(("wanted",)))
            assert answer.error == ErrorCode.INTERNAL
            broker.quorum.propose = propose  # type: ignore[method-assign]  # as it was
            assert client.call(MetadataRequest(("wanted",))).topics[0].error == 0
            assert broker.node.server.unexpected_errors == 1
