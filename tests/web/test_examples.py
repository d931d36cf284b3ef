"""The example applications, under their web servers and with PostgreSQL."""

import os
import subprocess
import sys

import pytest

from streambus_client import Lookup
from tests.support.ports import free_ports
from tests.support.postgres import Postgres, find_programs
from tests.support.slices import full_only
from tests.support.teams import Team, add_printed_grants
from tests.web.shop import Shop, collector, paths_with_jobs

pytestmark = pytest.mark.skipif(not find_programs(), reason="needs PostgreSQL")
PREFIXES = {
    "django_shop": ("django.", "outbox.event.django."),
    "fastapi_shop": ("shop", "receipts", "outbox.event.charges"),
}
OUTBOX_RESULTS = 'TASKS["outbox"]["OPTIONS"]["RESULTS"] = True\n'
GET_STATUS = """
from shop.tasks import charge
print("status", charge.get_result({!r}).status)
"""
REFUSE_13 = """
create function refuse() returns trigger language plpgsql as $$ begin raise 'refused'; end $$;
create constraint trigger refuse after insert on {} initially deferred
    for each row when (new.id = 13) execute function refuse()
"""


@pytest.mark.parametrize(
    ("name", "table", "topic"),
    [
        ("django_shop", "shop_order", "outbox.event.django.default"),
        pytest.param("fastapi_shop", "orders", "outbox.event.charges", marks=full_only),
    ],
    ids=["django", "fastapi"],
)
def test_every_committed_order_gets_its_jobs(tmp_path, monkeypatch, name, table, topic):
    def mail(number):
        shop.wait(lambda: shop.request("POST", f"/orders/{number}/receipt") == 202, "a receipt")
        shop.wait_for(f"select charged and mailed from {table} where id = {number}", True)

    listen = f"127.0.0.1:{free_ports(1)[0]}"
    team = Team(*PREFIXES[name], data_dir=str(tmp_path / "data"), listen=listen)
    with Postgres() as postgres, team, collector() as (environment, spans):
        environment["STREAMBUS_BROKERS"], broker = team.address, team.broker
        environment["STREAMBUS_PROFILE"] = os.environ["STREAMBUS_PROFILE"]
        monkeypatch.setenv("DATABASE_URL", postgres.url())
        with Shop(name, tmp_path / name, postgres.url(), environment) as shop:
            shop.environment["PATH"] += f":{postgres.programs}"
            if name == "django_shop":
                settings = shop.folder / "shop/settings.py"
                settings.write_text(settings.read_text() + OUTBOX_RESULTS)
            add_printed_grants(team.admin, shop.folder / "connect.toml", team.address)
            shop.set_up()
            shop.start("worker")
            shop.start("web")
            assert [shop.request("PUT", "/orders/1") for _ in range(2)] == [200, 200]
            mail(1)

            shop.query(REFUSE_13.format(table))  # the commit fails, after the outbox's insert
            assert shop.request("PUT", "/orders/13") == 500

            broker.stop()
            postgres.stop()
            postgres.start()
            assert shop.request("PUT", "/orders/2") == 200
            assert shop.request("POST", "/orders/2/receipt") == 503
            broker.start()
            mail(2)

            if name == "django_shop":
                shop.stop("web")
                shop.commands["web"] = f"uvicorn shop.asgi:application --port {shop.port}"
                shop.start("web")
            assert shop.request("PUT", "/orders/3") == 200
            mail(3)
            assert len(team.records(topic)) == 3
            if name == "django_shop":
                paths = {f"/orders/{each}{end}" for each in (1, 2, 3) for end in ("", "/receipt")}
                shop.wait(lambda: paths_with_jobs(spans) == paths, "the traces")
                program = GET_STATUS.format(team.records(topic)[0].key.decode())
                command = sys.executable, "manage.py", "shell", "-c", program
                printed = subprocess.check_output(command, cwd=shop.folder, env=shop.environment)
                assert b"status SUCCESSFUL" in printed
            else:  # a job from the outbox has its row's key, once the connector has relayed it
                shop.stop("connector")
                assert shop.request("PUT", "/orders/4") == 200
                with Lookup(team.address, security=team.security) as lookup:
                    assert lookup.result("shop", "3") is None
                    assert lookup.job("shop", "4").state == "unknown"
            shop.stop("worker")
