"""Admin requests whose response is lost: a retry is recognised as the same request."""

from __future__ import annotations

import pytest

from streambus_client.errors import TopicExistsError, TopicNotFoundError
from streambus_protocol import ApiKey
from tests.client.both import SHELLS, ClientFactory, maybe_await, run_on
from tests.client.producer.test_idempotence import SwallowingProxy, proxied

__all__ = ["proxied"]  # the fixture


@pytest.mark.parametrize("shell", SHELLS)
def test_topic_changes_apply_once_despite_lost_responses(
    shell: str, proxied: tuple[SwallowingProxy, str]
) -> None:
    proxy, address = proxied

    async def scenario(shell: ClientFactory) -> None:
        async with shell.admin(address) as admin:
            proxy.doomed = {ApiKey.CREATE_TOPICS}
            await maybe_await(admin.create_topic("t", partitions=2))
            assert proxy.swallowed == 1
            with pytest.raises(TopicExistsError):
                await maybe_await(admin.create_topic("t", partitions=2))
            proxy.doomed = {ApiKey.ALTER_TOPICS}
            await maybe_await(admin.alter_topic("t", partitions=3, config={"retention_ms": 1000}))
            assert proxy.swallowed == 2
            found = await maybe_await(admin.describe_topic("t"))
            assert (len(found.partitions), found.config["retention_ms"]) == (3, "1000")
            proxy.doomed = {ApiKey.CREATE_TOPICS}
            with pytest.raises(TopicExistsError):  # its own attempt made nothing
                await maybe_await(admin.create_topic("t"))
            proxy.doomed = {ApiKey.DELETE_TOPICS}
            await maybe_await(admin.delete_topic("t"))
            assert proxy.swallowed == 4
            with pytest.raises(TopicNotFoundError):
                await maybe_await(admin.delete_topic("t"))
            assert await maybe_await(admin.list_topics()) == []

    run_on(shell, scenario)
