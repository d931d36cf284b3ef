import json

import pytest

from streambus_client import Consumer, Producer


def records_of(address, topic):
    with Consumer(address, topic, start="earliest") as consumer:
        return [each for batch in consumer.batches(until="end") for each in batch.records()]


@pytest.fixture
def topic_of(address, new_topic):
    """Create a topic with these values; dicts are written as JSON."""

    def create(*values):
        name = new_topic()
        encoded = [json.dumps(each).encode() if type(each) is dict else each for each in values]
        with Producer(address) as producer:
            for start in range(0, len(encoded), 1000):
                producer.submit_many(name, encoded[start : start + 1000]).result()
        return name

    return create
