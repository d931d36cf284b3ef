"""Regression: connections that never began a TLS handshake could exhaust file descriptors."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from tests.raft.servers import BACKENDS, run
from tests.raft.transport.test_tcp import OPTIONS, dial, is_closed, listening, make_contexts

if TYPE_CHECKING:
    import ssl


@pytest.fixture(scope="module")
def context(tmp_path_factory: pytest.TempPathFactory) -> ssl.SSLContext:
    return make_contexts(tmp_path_factory.mktemp("tls"))[0]


@pytest.mark.parametrize("backend", BACKENDS)
def test_tls_handshakes_count_toward_pending_limit(backend: str, context: ssl.SSLContext) -> None:
    async def test() -> None:
        options = replace(OPTIONS, greetings_pending_max=1, greeting_seconds_max=60)
        async with (
            listening(server_ssl=context, options=options) as (transport, _),
            await dial(transport, None),
            await dial(transport, None) as second,
        ):
            assert await is_closed(second)
            assert transport.metrics.refusals == 1

    run(test, backend, seconds=10)


def test_tls_handshake_times_out(context: ssl.SSLContext) -> None:
    async def test() -> None:
        options = replace(OPTIONS, greeting_seconds_max=0.1)
        async with (
            listening(server_ssl=context, options=options) as (transport, _),
            await dial(transport, None) as stream,
        ):
            assert await is_closed(stream)

    run(test, seconds=10)
