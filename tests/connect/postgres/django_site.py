"""A Django shop with twenty migrations, on the database in the PG… variables.

``install ROWS`` creates and fills its tables. ``migrate`` applies the migrations under traffic, and
prints the number of requests and the longest query.
"""

import json
import os
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from pathlib import Path
from random import Random
from threading import Event

import django
from django.conf import settings
from django.contrib.auth.hashers import make_password
from django.contrib.postgres.operations import AddIndexConcurrently
from django.core.management import call_command
from django.db import IntegrityError, ProgrammingError, connection, models, transaction
from django.db import migrations as m
from django.db.migrations.loader import MigrationLoader
from django.utils import timezone

USERS = 1_000


def model(name, /, **fields):
    return m.CreateModel(name, [("id", models.BigAutoField(primary_key=True)), *fields.items()])


def text(length, **options):
    return models.CharField(max_length=length, **options)


def fill_slugs(apps, _editor):
    apps.get_model("shop.Product").objects.update(slug=models.F("name"))


MIGRATIONS = [
    [
        model("Product", name=text(40), stock=models.IntegerField(), legacy=text(10, default="x")),
        model(
            "Order",
            user=models.ForeignKey("auth.User", models.CASCADE),
            cents=models.IntegerField(),
            note=text(40),
        ),
    ],
    [m.AddField("order", "is_gift", models.BooleanField(default=False))],
    [m.AddField("order", "comment", models.TextField(null=True))],
    [m.AddField("order", "status", text(20, default="new"))],
    [m.RunSQL("alter table auth_user add opted_out boolean not null default false")],
    [m.AlterField("order", "note", text(200))],
    [AddIndexConcurrently("order", models.Index(fields=["status"], name="by_status"))],
    [model("Coupon", code=text(20, default="SALE"), token=models.UUIDField(default=uuid.uuid4))],
    [m.AddField("product", "coupon", models.ForeignKey("shop.Coupon", models.SET_NULL, null=True))],
    [m.AddField("order", "updated", models.DateTimeField(default=timezone.now))],
    [m.AddField("product", "slug", text(40, null=True))],
    [m.RunPython(fill_slugs)],
    [m.AlterField("product", "slug", text(40, default=""))],
    [m.RunSQL("alter table auth_user add nickname varchar(30)")],
    [m.RenameField("order", "comment", "remark")],
    [m.AlterField("product", "stock", models.BigIntegerField())],
    [m.AddField("product", "details", models.JSONField(default=dict))],
    [m.RemoveField("product", "legacy")],
    [m.RunSQL("alter table auth_user add verified timestamptz")],
    [m.AddField("product", "tax", models.DecimalField(None, None, 5, 2, default=Decimal("7.50")))],
    [m.AddConstraint("coupon", models.UniqueConstraint(fields=["token"], name="one_token"))],
]


def migration(number):
    class Migration(m.Migration):
        dependencies = (("shop", f"{number - 1:04}") if number else ("auth", "__latest__"),)
        operations = MIGRATIONS[number]
        atomic = not isinstance(operations[0], AddIndexConcurrently)

    return Migration


def set_up():
    """Write the application's package into the working directory, and load it."""
    folder = Path("shop/migrations")
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "__init__.py").touch()
    for number in range(len(MIGRATIONS)):
        source = f"from __main__ import migration\nMigration = migration({number})\n"
        (folder / f"{number:04}.py").write_text(source)
    sys.path.append(str(Path.cwd()))
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}
    settings.configure(
        DATABASES={"default": database},
        INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "shop"],
        PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
    )
    django.setup()


def migrate_to(number):
    """Return the models after that migration."""
    call_command("migrate", "shop", f"{number:04}", verbosity=0)
    return MigrationLoader(connection).project_state(("shop", f"{number:04}")).apps


def install(rows):
    apps = migrate_to(0)
    user, product = apps.get_model("auth.User"), apps.get_model("shop.Product")
    user.objects.bulk_create(
        user(username=f"u{n}", password=make_password("first")) for n in range(USERS)
    )
    product.objects.bulk_create(product(name=f"p{n}", stock=n) for n in range(USERS))
    connection.cursor().execute(
        "insert into shop_order (user_id, cents, note)"
        " select 1 + n %% %s, n, 'order ' || n from generate_series(1, %s) n",
        [USERS, rows],
    )


class Traffic:
    """Requests that use the models of the latest applied migration."""

    def __init__(self):
        self.apps, self.stopping, self.queries_s = migrate_to(0), Event(), []

    def timed(self, execute, *arguments):
        started_s = time.monotonic()
        try:
            return execute(*arguments)
        finally:
            self.queries_s.append(time.monotonic() - started_s)

    def request(self, apps, random):
        objects = {each.__name__: each.objects for each in apps.get_models()}
        orders, key = objects["Order"], random.randint(1, USERS)
        with transaction.atomic():
            last = orders.create(user_id=key, cents=key, note="new").pk
            orders.filter(pk=random.randint(1, last)).update(cents=key)
        orders.filter(pk=random.randint(1, last)).delete()
        objects["User"].filter(pk=key).update(password=make_password("next"), email=f"{last}@test")
        objects["Product"].filter(pk=key).update(stock=last)
        if "Coupon" in objects:
            objects["Coupon"].create()

    def serve(self, seed):
        random, count = Random(seed), 0
        with connection.execute_wrapper(self.timed):
            while not self.stopping.wait(0.1):
                apps = self.apps
                try:
                    self.request(apps, random)
                    count += 1
                except IntegrityError, ProgrammingError:  # the models lag behind a migration
                    while apps is self.apps:
                        if self.stopping.wait(0.1):
                            raise
        return count


def migrate():
    traffic = Traffic()
    with ThreadPoolExecutor() as pool:
        served = [pool.submit(traffic.serve, seed) for seed in range(2)]
        try:
            for number in range(1, len(MIGRATIONS)):
                traffic.apps = migrate_to(number)
                time.sleep(8 if number % 3 == 1 else 2)  # some migrations meet a running copy
        finally:
            traffic.stopping.set()
    requests = sum(each.result() for each in served)
    print(json.dumps({"requests": requests, "longest_query_s": max(traffic.queries_s)}))


if __name__ == "__main__":
    set_up()
    {"install": install, "migrate": migrate}[sys.argv[1]](*map(int, sys.argv[2:]))
