"""The Django example runs 5,000 jobs on the container image, with TLS and two broker processes.

Meanwhile the database restarts, a broker process hangs, and a release with a new task is deployed,
rolled back and deployed again. A client repeats a request only until it is accepted.
"""

import itertools
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from streambus_client import Admin, Security
from tests.support.images import needs_images, secured_broker
from tests.support.postgres import Postgres
from tests.support.waiting import wait_until
from tests.web.shop import Shop, collector, paths_with_jobs

pytestmark = [
    needs_images,
    pytest.mark.skipif(not os.environ.get("STREAMBUS_TEST_DRILLS"), reason="run: hatch run drills"),
]
QUEUES = "django.default", "django.mail", "outbox.event.django.default"
ORDERS_PER_STEP, ORDERS, SHIPMENTS = 400, 2400, 200  # an order has two jobs
NEW_CODE = {
    "tasks.py": """
@task(queue_name="mail")
def ship(number):
    from django.db import connection
    connection.cursor().execute("insert into shipments values (%s)", [number])
""",
    "urls.py": """
def ship(request, number):
    return JsonResponse({"id": tasks.ship.enqueue(number).id}, status=202)
urlpatterns.append(path("orders/<int:number>/ship", ship))
""",
}
DONE = "select count(*) from shop_order where charged and mailed"
SHIPPED = "select count(distinct number) from shipments"


class Customers:
    def __init__(self, shop):
        self.shop, self.accepted = shop, set()
        self._orders, self._shipments = itertools.count(1), itertools.count(1)

    def _request(self, method, path):
        wait_until(lambda: self.shop.request(method, path) in (200, 202), path, pause_s=0.2)
        self.accepted.add(path)

    @contextmanager
    def ordering(self):
        """Place orders in the background; enter the block once they are under way."""
        under_way = threading.Event()

        def order(number):
            self._request("PUT", f"/orders/{number}")
            self._request("POST", f"/orders/{number}/receipt")
            if number % ORDERS_PER_STEP == 50:
                under_way.set()

        pool = ThreadPoolExecutor(4)
        try:
            results = pool.map(order, itertools.islice(self._orders, ORDERS_PER_STEP))
            assert under_way.wait(180)
            yield
            list(results)
        finally:
            pool.shutdown(cancel_futures=True)

    def ship(self, count):
        for number in itertools.islice(self._shipments, count):
            self._request("POST", f"/orders/{number}/ship")


def replace(name, current, following):
    current.stop(name)
    following.start(name)


def hang(broker, process):
    os.kill(pid := broker.pid(process), signal.SIGSTOP)
    wait_until(lambda: broker.pid(process) not in (pid, None), "its replacement", 300, pause_s=1)
    wait_until(broker.is_healthy, "the container's health", pause_s=1)


@pytest.mark.timeout(3600)  # the image may have to be built
def test_every_job_runs_in_the_trace_of_its_request(tmp_path):
    with (
        Postgres() as postgres,
        secured_broker(tmp_path, processes=2) as broker,
        collector() as (tracing, spans),
        Admin(broker.address, security=Security.from_profile(str(broker.profile))) as admin,
    ):
        for name in QUEUES:  # so that both processes lead a part of each queue
            admin.create_topic(name, partitions=4)
        arguments = postgres.url(), tracing | broker.client_environment
        with (
            Shop("django_shop", tmp_path / "old", *arguments) as old,
            Shop("django_shop", tmp_path / "new", *arguments) as new,
        ):
            new.port, new.commands = old.port, old.commands
            for name, code in NEW_CODE.items():
                with (new.folder / "shop" / name).open("a") as file:
                    file.write(code)
            old.set_up()
            old.query("create table shipments (number bigint)")
            old.start("worker")
            old.start("web")
            customers = Customers(old)

            with customers.ordering():
                postgres.stop()
                postgres.start()
            with customers.ordering():
                hang(broker, 1)

            with customers.ordering():  # the deployment reaches the web server first
                replace("web", old, new)
                customers.ship(SHIPMENTS // 4)
            old.wait_for(DONE, 3 * ORDERS_PER_STEP)
            assert old.query(SHIPPED) == 0
            assert "there is no task shop.tasks:ship" in old.log()
            with customers.ordering():
                replace("worker", old, new)
            new.wait_for(SHIPPED, SHIPMENTS // 4)

            with customers.ordering():  # the rollback reaches the worker first
                replace("worker", new, old)
                customers.ship(SHIPMENTS // 4)
                replace("web", new, old)
            old.wait_for(DONE, 5 * ORDERS_PER_STEP)
            assert old.query(SHIPPED) == SHIPMENTS // 4

            with customers.ordering():
                replace("worker", old, new)
                replace("web", old, new)
                customers.ship(SHIPMENTS // 2)
            new.wait_for(DONE, ORDERS)
            new.wait_for(SHIPPED, SHIPMENTS)
            new.wait(
                lambda: not any(admin.describe_queue(x).unfinished for x in QUEUES), "empty queues"
            )
            assert [admin.describe_queue(each).dead for each in QUEUES] == [0, 0, 0]

            for name in "web", "worker":  # they export their last spans
                new.stop(name)
            assert len(customers.accepted) == 5000
            assert customers.accepted - paths_with_jobs(spans) == set()
