"""Copies ``input`` to ``output`` with FastStream; the second argument names its back end."""

import asyncio
import sys
from importlib import import_module

from faststream import FastStream

broker = import_module(f"faststream.{sys.argv[2]}").KafkaBroker(sys.argv[1])


@broker.subscriber("input", group_id="copy", auto_offset_reset="earliest")
@broker.publisher("output")
async def copy(value: int) -> str:
    return str(value)


asyncio.run(FastStream(broker).run())
