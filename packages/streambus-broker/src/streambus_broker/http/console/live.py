"""New records as they come: one stream of events for each page that follows a topic.

An event holds lines of the list, ready to be put at its top. The caller's rights are asked for with
each look, as by every other request.
"""

from __future__ import annotations

import asyncio
import json
from typing import TYPE_CHECKING

from starlette.responses import Response, StreamingResponse

from streambus_broker.errors import RefusedError
from streambus_broker.http.console.finding import Budget, find
from streambus_broker.http.console.matching import bounds_of
from streambus_broker.http.console.positions import (
    NAMED_MAX,
    Positions,
    read_positions,
    write_positions,
)
from streambus_broker.http.console.topic_page import read_search, rows
from streambus_broker.http.console.visit import NotThereError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping

    from starlette.requests import Request

    from streambus_broker.http.console.app import Console
    from streambus_broker.http.console.visit import Visit

EACH_S = 1.0
_STREAMS_MAX = 30
"""The port serves a hundred connections; scrapers and probes need theirs."""
_LASTS_S = 600.0
"""After this time the browser reconnects, and so authenticates again."""
_SILENCE_S = 15.0
_REST = 10
"""All streams together rest ten times as long as they work, where topics have many partitions."""
_REST_S_MAX = 15.0
_RECORDS_MAX = 100
_BYTES_MAX = 8 * 1024 * 1024


async def live(console: Console, request: Request, headers: Mapping[str, str]) -> Response:
    """Answer with a stream."""
    visit = console.visit(request)
    if console.streams >= _STREAMS_MAX:
        return Response("too many pages follow topics here", 503, headers, "text/plain")
    try:
        visit.topic()
    except NotThereError as error:
        return Response(str(error), 404, headers, "text/plain")
    more = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
    return StreamingResponse(_events(console, visit), 200, {**headers, **more}, "text/event-stream")


def rest_s(worked_s: float, streams: int) -> float:
    """How long a stream waits after a look that took so long, where there are so many streams."""
    return min(max(EACH_S, worked_s * _REST * streams), _REST_S_MAX)


async def _events(console: Console, visit: Visit) -> AsyncIterator[str]:
    """Check once a second, and send the new records."""
    loop = asyncio.get_running_loop()
    end_s = said_s = loop.time()
    end_s += _LASTS_S
    search = read_search(visit)
    bounds = bounds_of(search.node)
    console.streams += 1
    try:
        async with visit.reader:
            # A browser that was cut off continues at its last event, a new stream behind its page.
            after = visit.request.headers.get("last-event-id") or visit.text("after")
            seen = dict(read_positions(after).offsets)
            yield "retry: 3000\n\n"
            while loop.time() < end_s:
                began_s, text = loop.time(), ""
                topic = visit.topic()
                extents = await visit.reader.extents(topic, bounds.partitions)
                news = {
                    each.partition: (max(seen[each.partition], each.start), each.stop)
                    for each in extents
                    if each.stop > seen.get(each.partition, each.stop)
                }
                if news:
                    found = await find(
                        visit.reader,
                        topic.name,
                        [each for each in extents if each.partition in news],
                        search.node,
                        count=_RECORDS_MAX,
                        budget=Budget(_BYTES_MAX, EACH_S),
                        start=Positions(),
                        bounds=news,
                    )
                    if found.records:
                        lines = await rows(visit, topic.name, search.text, found.records)
                        visit.now_ms = visit.broker.node.clock_ms()
                        text = console.render("rows", visit, {"records": lines, "opened": ""})
                seen |= {each.partition: each.stop for each in extents if not each.problem}
                if text:
                    said_s = loop.time()
                    if len(seen) <= NAMED_MAX:
                        yield f"id: {write_positions(Positions(offsets=seen))}\n"
                    yield f"data: {json.dumps(text)}\n\n"
                if loop.time() - said_s > _SILENCE_S:  # or nobody notices that the browser is gone
                    said_s = loop.time()
                    yield ": nothing new\n\n"
                await asyncio.sleep(rest_s(loop.time() - began_s, console.streams))
    except (RefusedError, NotThereError) as error:
        yield f"event: refused\ndata: {json.dumps(str(error))}\n\n"
    finally:
        console.streams -= 1
