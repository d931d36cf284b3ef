"""Counts the values of ``input`` by their last digit, in a Faust table."""

import sys

import faust

app = faust.App("count", broker=f"kafka://{sys.argv.pop(1)}", store="memory://", topic_partitions=1)
source = app.topic("input", key_serializer="raw", value_serializer="raw")
sink = app.topic("output", value_serializer="raw")
counts = app.Table("counts", default=int)


@app.agent(source)
async def count(values):
    async for value in values:
        digit = value.decode()[-1]
        counts[digit] += 1
        await sink.send(value=f"{digit}={counts[digit]}".encode())


app.main()
