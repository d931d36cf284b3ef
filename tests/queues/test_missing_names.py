"""A missing topic or module ends a job that fails alone, and otherwise stops the worker."""

import asyncio
from contextlib import suppress
from importlib import import_module

import pytest

from streambus_client import AsyncConsumer, AsyncProducer, AsyncQueueConsumer, Retry
from streambus_client.errors import TopicNotFoundError
from tests.queues.raw import simulate

every_kind = pytest.mark.parametrize("kind", ["queue", "queue batch", "group", "group batch"])


async def work(world, kind, *rounds, workers=1):
    """Send rounds of jobs to a worker; return its error, successes and dead letters."""
    address, options = world.cluster.address, {"random": world.cluster.random}
    await world.create(attempts_max=2, retry_wait_ms=0, dead_letter_topic="dead")
    await world.admin.create_topic("replies")
    arguments, done = {"workers": workers, "batch_size": 50 if "batch" in kind else None}, set()
    if "queue" in kind:
        consumer = AsyncQueueConsumer(address, "jobs", group=world.group, **options)
    else:
        consumer = AsyncConsumer(address, "jobs", group="c", start="earliest", **options)
        arguments |= {"retry": Retry(2), "dead_letters": "dead", "order": "none"}

    async def handle(job):
        for record in job if isinstance(job, list) else [job]:
            verb, name = record.value.decode().split()
            await asyncio.sleep(float(name) if verb == "sleep" else 0.01)
            if verb == "import":
                import_module(name)
            elif verb == "send":
                await producer.send(name, b"")
            elif verb == "delete":
                with suppress(TopicNotFoundError):
                    await world.admin.delete_topic(name)
            done.add(record.offset)

    async with consumer, AsyncProducer(address, **options) as producer:
        running = asyncio.create_task(consumer.run(handle, **arguments))
        for jobs in rounds:
            for job in jobs:
                await producer.submit("jobs", job.encode())
            await asyncio.wait([running], timeout=45)
        consumer.stop()
        [error] = await asyncio.gather(running, return_exceptions=True)
    async with AsyncConsumer(address, "dead", start="earliest", **options) as reader:
        letters = sorted(each.value.decode() for each in await reader.poll(timeout=5))
    return error and type(error), len(done), letters


def check(expected, *arguments, **options):
    async def scenario(world):
        assert await work(world, *arguments, **options) == expected

    simulate(scenario, brokers=1)


@pytest.mark.parametrize("kind", ["queue", "queue batch"])
def test_jobs_that_fail_alone_reach_the_attempt_limit(kind):
    bad = ["import absent", "send absent", "send absent"]
    check((None, 5, bad), kind, bad + ["send replies"] * 5)


@every_kind
@pytest.mark.parametrize("count", [1, 30])
def test_an_error_of_all_jobs_stops_the_worker(kind, count):
    check((TopicNotFoundError, 0, []), kind, ["send absent"] * count)


def test_a_group_stops_for_a_topic_that_only_one_record_needs():
    check((TopicNotFoundError, 1, []), "group", ["send replies", "send absent", "send replies"])


class TestMixedOutcomes:
    def test_an_error_of_many_jobs_stops_the_worker(self):
        check((ModuleNotFoundError, 10, []), "queue", ["import os", "import absent"] * 20)

    def test_a_deleted_topic_costs_no_job(self):
        check((None, 2, []), "queue", ["send replies", "delete replies"], ["send replies"] * 3)

    def test_a_call_that_began_before_the_failure_proves_nothing(self):
        check((None, 1, []), "queue", ["sleep 20", "import absent"], workers=2)

    def test_the_next_job_decides_about_the_last(self):
        check((None, 2, ["import absent"]), "queue", ["import os", "import absent"], ["import os"])
