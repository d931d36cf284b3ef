"""``streambus group replay``, on letters from a blocking worker."""

import json
from random import Random

from streambus_client import Consumer, Producer
from tests.client.admin.test_replay import letter_headers
from tests.support.command_line import streambus


def test_replay_previews_asks_and_reports_skipped_letters(address, new_topic):
    group = topic = new_topic()
    dead, large = new_topic(max_message_bytes=4096), Random(1).randbytes(5000)
    with Producer(address) as producer:
        producer.send(topic, large)
        producer.send(dead, b"old", headers=letter_headers(None, topic))

    def fail(_):
        consumer.stop()
        raise ValueError("no")

    with Consumer(address, topic, group=group, start="earliest") as consumer:
        consumer.run(fail, dead_letters=dead)
    assert read(address, dead, 2) == [b"old", b""]

    def replay(*flags):
        return streambus("group", "replay", group, "--from", dead, *flags, address=address)

    preview = replay("--dry-run", "--include-unlabeled", "-o", "json")
    assert (preview.returncode, json.loads(preview.stdout)["replayed"]) == (0, {topic: 2})
    assert b"Every consumer" in preview.stderr
    assert b"pass --yes" in replay().stderr
    partly = replay("--yes")
    assert (partly.returncode, b"1 skipped" in partly.stderr) == (7, True)
    assert replay("--yes", "--letter", "0:0").returncode == 0
    assert read(address, topic, 3) == [large, large, b"old"]


def read(address, topic, count):
    with Consumer(address, topic, start="earliest") as consumer:
        return [record.value for _, record in zip(range(count), consumer, strict=False)]
