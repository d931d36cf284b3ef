"""Many timeouts on one timer."""

import asyncio

from streambus_broker.network.deadlines import Deadlines


class Request(asyncio.Event):
    def expire(self):
        assert not self.is_set()
        self.set()


def test_only_overdue_requests_expire():
    async def run():
        deadlines = Deadlines(asyncio.get_running_loop())
        distant, removed, first, second = requests = [Request() for _ in range(4)]
        for request, timeout_s in zip(requests, (3600, 0, 0.01, 0.06), strict=True):
            deadlines.add(request, timeout_s)
        deadlines.remove(removed)
        await second.wait()
        assert (first.is_set(), distant.is_set(), removed.is_set()) == (True, False, False)
        deadlines.add(removed, 0)
        await removed.wait()

    asyncio.run(run())
