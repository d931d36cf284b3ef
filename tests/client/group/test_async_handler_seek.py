"""Regression: an async handler's seek to its own record skipped that record as done."""

from __future__ import annotations

from typing import Any

import pytest

from streambus_client.errors import InvalidArgumentError
from tests.client.both import maybe_await
from tests.client.stage import GroupHarness, both


@both
def test_seek_is_rejected_in_handler_but_allowed_in_callback(shell: str) -> None:
    members: list[Any] = []

    async def scenario(consumer: Any) -> None:
        def handle(record: Any) -> object:
            consumer.stop()
            return consumer.seek("t", 0, record.offset)

        members.append(consumer)
        with pytest.raises(InvalidArgumentError, match="run is already in progress"):
            await maybe_await(consumer.run(handle, order="partition"))

    with GroupHarness() as stage:
        stage.run(shell, scenario, on_assigned=lambda _: members[0].seek("t", 0, 3))
        assert stage.committed() == {0: 3}
