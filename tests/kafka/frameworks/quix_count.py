"""Counts the values of ``input`` by their last digit, exactly once, with Quix Streams."""

import sys
import tempfile

from quixstreams import Application


def count(value, state):
    state.set("count", state.get("count", 0) + 1)
    return f"{value[-1]}={state.get('count')}"


app = Application(
    broker_address=sys.argv[1],
    consumer_group="count",
    auto_offset_reset="earliest",
    processing_guarantee="exactly-once",
    commit_interval=0.5,
    state_dir=tempfile.mkdtemp(dir="."),  # empty, so each start recovers from the changelog
)
values = app.dataframe(app.topic("input", value_deserializer="str"))
counts = values.group_by(lambda value: value[-1], name="digit").apply(count, stateful=True)
counts.to_topic(app.topic("output", value_serializer="str"))
app.run()
