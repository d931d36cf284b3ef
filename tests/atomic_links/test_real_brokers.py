"""Atomic links with Kafka's producers, and on the command line."""

from streambus_broker import EmbeddedBroker
from streambus_client import Admin
from tests.links.sites import LINK, TOPIC
from tests.support.command_line import streambus
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until
from tests.transactions.test_kafka_epochs import Writer


def test_only_the_later_transaction_of_a_reused_id_is_dropped_and_reported():
    with (
        EmbeddedBroker(kafka=True) as east,
        EmbeddedBroker() as west,
        KafkaClient(east.kafka_address) as client,
        Admin(west.address) as admin,
    ):
        writer, blocker = Writer(client, TOPIC), Writer(client, "stalled")

        def commit(value, sequence):
            assert writer.add(TOPIC, 0) == [0]
            assert writer.send(value, 0, sequence, version=9) == 0
            assert writer.end(0, commit=True, version=3)[0] == 0

        def run(*arguments):
            done = streambus(*arguments, address=west.address)
            assert done.returncode == 0, done.stderr
            return done

        commit(b"covered", 0)
        run("link", "create", LINK, "--from", east.address, "--atomic")
        admin.wait_for_link(LINK)
        assert blocker.send(b"open", 0) == 0
        commit(b"too late", 1)
        wait_until(lambda: admin.offsets(TOPIC)[0].latest > 2)
        report = run("link", "promote", LINK, "--now", "--yes").stderr
        assert b"1 record(s) were dropped from 'orders'" in report
        assert b"partial" not in report
        assert run("consume", TOPIC, "-e").stdout == b"covered\n"
