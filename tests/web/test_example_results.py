"""The example applications show a job's result through a killed worker and a killed leader."""

from contextlib import ExitStack

import psycopg
import pytest

from tests.kafka.conftest import Site
from tests.support.postgres import Postgres, find_programs
from tests.support.slices import full_only
from tests.web.shop import Shop

pytestmark = pytest.mark.skipif(not find_programs(), reason="needs PostgreSQL")
WAITING_JOBS = "select count(*) from pg_stat_activity where wait_event_type = 'Lock'"


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with ExitStack() as stack:
        site = Site(stack, tmp_path_factory.mktemp("brokers"), 3)
        yield site, stack.enter_context(Postgres())


@pytest.mark.parametrize(
    ("name", "table", "results", "states"),
    [
        pytest.param(
            "django_shop",
            "shop_order",
            "django.mail.results",
            ("READY", "SUCCESSFUL"),
            marks=full_only,
        ),
        ("fastapi_shop", "orders", "shop.results", ("pending", "done")),
    ],
    ids=["django", "fastapi"],
)
def test_another_process_shows_the_result(servers, tmp_path, name, table, results, states):
    site, postgres = servers
    site.wait(lambda: site.admin.cluster_health().can_lose_broker, "all brokers are in sync")
    pending = {"state": states[0], "receipt": None}
    done = {"state": states[1], "receipt": "Receipt for order 1"}
    environment = {"STREAMBUS_BROKERS": ",".join(site.native)}
    with Shop(name, tmp_path / name, postgres.url(), environment) as shop:
        shop.environment["PATH"] += f":{postgres.programs}"
        shop.create_tables()
        shop.start("worker")
        shop.start("web")
        shop.answer("PUT", "/orders/1")

        with psycopg.connect(postgres.url()) as database:  # the job waits for this transaction
            database.execute(f"select from {table} for update")
            path = "/receipts/" + shop.answer("POST", "/orders/1/receipt")["id"]
            shop.wait_for(WAITING_JOBS, 1)
            shop.kill("worker")
            shop.kill("web")
            shop.start("web")
            assert shop.answer("GET", path) == pending
        shop.start("worker")
        shop.wait(lambda: shop.answer("GET", path) != pending, "the result")
        assert shop.answer("GET", path) == done

        [where] = [each for each in site.admin.describe_topic(results).partitions if each.latest]
        site.servers[where.leader].kill()
        assert shop.answer("GET", path) == done
        path = "/receipts/" + shop.answer("POST", "/orders/1/receipt")["id"]
        shop.wait(lambda: shop.answer("GET", path) == done, "a result from the new leader")
        assert shop.request("GET", "/receipts/" + "0" * 32) == 404
        site.servers[where.leader].start()
