import json

import pytest

from streambus_client import Producer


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
