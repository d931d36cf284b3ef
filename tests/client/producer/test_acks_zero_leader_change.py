"""Regression: with ``acks=0``, a producer lost records to a former leader for five minutes.

Such a producer gets no response that reports a leader change. Every rolling restart moves leaders.
"""

from __future__ import annotations

import anyio
import pytest

from tests.client.both import ClientFactory, run_on
from tests.client.pair import BrokerPair
from tests.client.stage import both


@both
@pytest.mark.parametrize("method", ["send", "submit"])
def test_records_reach_the_new_leader(shell: str, method: str) -> None:
    async def scenario(clients: ClientFactory) -> None:
        async with clients.producer(pair.address, acks=0) as producer:

            async def write_until_the_log_grows() -> None:
                end = pair.admin.offsets("t")
                with anyio.fail_after(20):
                    while pair.admin.offsets("t") == end:
                        call = getattr(producer, method)("t", b"")
                        if not clients.blocking:
                            await call
                        await anyio.sleep(0.05)

            await write_until_the_log_grows()
            pair.set_leader(2)
            await anyio.sleep(1)  # records that are written later must arrive
            await write_until_the_log_grows()

    with BrokerPair() as pair:
        pair.set_leader(1)
        run_on(shell, scenario)
