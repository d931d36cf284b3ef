"""After any sequence of writes, migrations and faults, the printed remedies make all copies equal.

STREAMBUS_TEST_SEQUENCES=0:200 selects other seeds, and STREAMBUS_TEST_POSTGRES another server.
"""

import os
import shutil
import time
from contextlib import suppress
from functools import partial
from random import Random
from threading import current_thread, main_thread

import psycopg
import pytest

from streambus_connect._failure_points import intercepted
from streambus_connect.errors import OutageError
from tests.connect.commands import wait_for
from tests.connect.postgres.driver import LARGE
from tests.support.slices import sliced
from tests.support.waiting import wait_until

SEEDS = range(
    *map(int, os.environ.get("STREAMBUS_TEST_SEQUENCES", sliced(ci="0:1", full="0:2")).split(":"))
)
COLUMNS = "id int not null, u int, v text, n int, m public.mood default 'sad', big text"
TABLES = {
    "keyed": f"create table keyed ({COLUMNS}, primary key (id), unique (u))",
    "keyless": f"create table keyless ({COLUMNS}); alter table keyless replica identity full",
    "secret": f"create table secret ({COLUMNS}, card text default 'hush!', primary key (id))",
    "parted": f"create table parted ({COLUMNS}, primary key (id)) partition by range (id);"
    " create table rest partition of parted default",
}
WRITES = [
    *["insert into {t} (id, u, n) values ({a}, {b}, {i})"] * 3,
    *["update {t} set n = {i} where id between {a} and {a} + 2"] * 2,
    "update {t} set v = 'v{i}' where id > {a}",
    "update {t} set w = 'w{i}' where id > {a}",
    "update {t} set u = {b} where id = {a}",
    "update {t} set id = {b} where id = {a}",
    f"update {{t}} set big = {LARGE} || {{i}} where id = {{a}}",
    f"update {{t}} set big = {LARGE} || {{i}} where id < {{a}}; update {{t}} set n = n + 1",
    "update {t} set m = 'glad' where id = {a}",
    "delete from {t} where id = {a}",
]
REKEY = "alter table {t} drop constraint {t}_pkey, add primary key "
# The statement for the source, and the one for the SQL copy; `...` repeats the first.
MIGRATIONS = [
    ("alter table {t} add c{i} int", ...),
    ("alter table {t} add c{i} int default {i}", None),
    ("alter table {t} drop v", ...),
    ("alter table {t} drop v, add v text", None),
    ("alter table {t} rename v to w", ...),
    ("alter table {t} rename v to w", None),
    ("alter table {t} alter n type numeric", ...),
    ("alter table {t} alter u type int using u + 1", None),
    ("alter table {t} alter id type bigint", ...),
    ("alter table {t} alter id type int using id + 1", None),
    ("alter table {t} alter v type varchar(40)", ...),
    ("alter table {t} alter v set default 'd{i}'", None),
    ("alter table {t} alter n set not null", None),
    ("alter table {t} drop constraint {t}_u_key", ...),
    ("alter table {t} add c{i} serial; alter table {t} alter c{i} set default 0", None),
    ("alter table {t} rename v to x; alter table {t} add v text; alter table {t} drop x", None),
    ("alter type mood add value 'glad'", None),
    ("alter table {t} replica identity full", None),
    (REKEY + "(id, n)", ...),
    ("alter type mood rename value 'sad' to 'blue'", None),
    ("truncate {t}", None),
    ("vacuum full {t}", None),
    ("alter table {t} rename to x; update x set n = {i}; alter table x rename to {t}", None),
    (
        (
            "create table x (like {t} including all); alter table x replica identity full;"
            " insert into x select * from {t} where id > 2;"
            " drop table {t}; alter table x rename to {t}"
        ),
        None,
    ),
    (
        (
            "delete from keyless a using keyless b where a.id = b.id and a.ctid > b.ctid;"
            " alter table keyless add primary key (id)"
        ),
        None,
    ),
    ("truncate low", None),
    (
        (
            "delete from parted where id = 9;"
            " create table high partition of parted for values from (9) to (10)"
        ),
        None,
    ),
    ("alter table parted detach partition low; drop table low", None),
    (
        (
            "alter table parted detach partition low; delete from low where id = 1;"
            " alter table parted attach partition low for values from (0) to (4)"
        ),
        None,
    ),
    ("alter table secret rename card to card{i}", None),
    (
        (
            "alter table secret add card_new text; update secret set card_new = card;"
            " alter table secret drop card; alter table secret rename card_new to card"
        ),
        None,
    ),
]


class Sequence:
    def __init__(self, copies, postgres, seed):
        self.postgres = postgres
        self.copies, self.random, self.count = copies, Random(seed), 0
        self.tables = self.random.sample(list(TABLES), 2)
        self.points_left, self.follows = 0, seed % 2 == 1
        if self.follows:
            copies.settings["copy"]["follow_migrations"] = True
        copies.sql("create type mood as enum ('sad')")
        for name in self.tables:
            if self.follows:
                copies.sql(TABLES[name])
            else:
                copies.both(TABLES[name])
                copies.sql(f"alter table copy.{name} alter m type text, alter m drop default")
            if name == "parted":
                copies.sql("create table low partition of parted for values from (0) to (4)")
            copies.sql(f"insert into {name} select i, i, 'v', 0 from generate_series(1, 6) i")
        copies.settings["shop"] |= {
            "tables": [f"public.{each}" for each in self.tables],
            "partitions": self.random.choice([1, 3]),
            "exclude_columns": ["public.secret.card"] * ("secret" in self.tables),
            "guess_copies": seed % 4 in (1, 2),
            "columns": [
                "*",
                *(f"public.secret.{x}" for x in ["v", "w", *(f"c{n}" for n in range(20))]),
            ],
        }

    def attempt(self, statement, other=None, number=None):
        """Run a statement, unless the present schema or rows refuse it."""
        random, other = self.random, other and not self.follows
        values = {"t": random.choice(self.tables), "i": number or random.randrange(1000)}
        text = statement.format(a=random.randrange(10), b=random.randrange(10), **values)
        with suppress(psycopg.IntegrityError, psycopg.DataError, psycopg.ProgrammingError):
            self.copies.sql(text)
            print(text[:150], "(in both)" * bool(other))
            if other:
                self.copies.sql(f"set local search_path = copy; {text}")
            return True
        return False

    def write(self):
        for each in self.random.choices(WRITES, k=4):
            self.attempt(each)

    def migrate(self):
        self.count += 1
        while not self.attempt(*self.random.choice(MIGRATIONS), self.count):
            pass

    def settle(self):
        self.copies.settle(*self.tables)

    def build_backlog(self):
        self.copies.stop(name := self.random.choice(list(self.copies.settings)))
        print(name)

    def crash(self):
        self.points_left = self.random.randint(1, 25)

    def kill(self):
        """Unlike a crash at a failure point, SIGKILL leaves transactions and sessions open."""
        copies, name = self.copies, self.random.choice(list(self.copies.settings))
        self.settle()
        copies.stop(name)
        with copies.pipeline.process(file := copies.file(name)):
            group = partial(copies.pipeline.admin.describe_group, f"connect-{name}")
            wait_until(lambda: group().members, timeout_s=120, pause_s=0.1)
            # A task that dies while it is starting blocks `reset` until its status expires.
            wait_for(copies.pipeline, file, name, state="running")
            for _ in range(self.random.randint(2, 8)):
                time.sleep(0.1)
                self.write()
            killed = {each.client_id for each in group().members}
        copies.start(name)
        wait_until(  # until then, `reset` counts the killed task as running
            lambda: killed.isdisjoint(each.client_id for each in group().members),
            timeout_s=120,
            pause_s=0.1,
        )

    def disconnect(self):
        self.copies.sql(
            "select pg_terminate_backend(pid) from pg_stat_activity"
            " where datname = current_database() and pid <> pg_backend_pid()"
        )

    def copy_excluded_values(self):
        if not self.copies.settings["shop"]["guess_copies"]:
            return
        self.count += 1
        statement = "alter table {t} add card{i} text; update {t} set card{i} = s.card,"
        if self.attempt(statement + " n = {t}.n + 1000 from secret s", number=self.count):
            self.settle()  # the source can only find the values that the original still has

    def on_point(self, name):
        if self.points_left and current_thread() is not main_thread():
            self.points_left -= 1
            if not self.points_left:
                raise OutageError(f"a crash {name}")

    def lose_slot(self):
        self.copies.lose_slot()

    def add_partition(self):
        admin, topic = self.copies.pipeline.admin, f"shop.public.{self.random.choice(self.tables)}"
        admin.alter_topic(topic, partitions=len(admin.offsets(topic)) + 1)

    def compact(self):
        """A compacted topic needs keys. Without whole rows, it can lose TOAST values."""
        if not (name := next((x for x in self.tables if x in ("keyed", "secret")), None)):
            return
        if self.random.random() < 0.3:
            self.copies.sql(f"alter table {name} replica identity full")
        config = {"cleanup_policy": "compact", "max_compaction_lag_ms": 100}
        config["delete_retention_ms"] = self.random.choice([100, 86_400_000])
        self.copies.pipeline.admin.alter_topic(f"shop.public.{name}", config=config)

    def _back_up(self, tables):
        """Return the SQL that restores these tables."""
        self.count += 1
        saved = {x: f"saved_{self.count}_{n}" for n, x in enumerate(tables)}
        self.copies.sql(";".join(f"create temp table {y} as table {x}" for x, y in saved.items()))
        return ";".join(f"delete from {x}; insert into {x} table {y}" for x, y in saved.items())

    def restore_source(self):
        """A restore from a dump takes rows back, and loses the slot."""
        restore = self._back_up(self.tables)
        self.write()
        self.settle()
        self.copies.lose_slot()
        self.copies.sql(restore)

    def restore_copies(self):
        copies, folder = self.copies, self.copies.pipeline.folder
        copies.stop("copy", "lake")
        url, dump = copies.settings["copy"]["url"], self.postgres.folder / "dump"
        self.postgres.run("pg_dump", "--schema=copy", "--format=custom", "--file", dump, url)
        shutil.copytree(folder / "lake", folder / "saved")
        self.write()
        self.settle()
        copies.stop("copy", "lake")
        copies.sql("drop schema copy cascade")
        self.postgres.run("pg_restore", "--dbname", url, dump)
        shutil.rmtree(folder / "lake")
        (folder / "saved").rename(folder / "lake")


STEPS = {
    Sequence.migrate: 12,
    Sequence.build_backlog: 4,
    Sequence.crash: 3,
    Sequence.settle: 2,
    Sequence.lose_slot: 1,
    Sequence.add_partition: 1,
    Sequence.compact: 2,
    Sequence.disconnect: 1,
    Sequence.kill: 0.3,
    Sequence.copy_excluded_values: 1,
    Sequence.restore_source: 1,
    Sequence.restore_copies: 1,
}


@pytest.mark.streambus(retention_check_ms=500)
@pytest.mark.parametrize("seed", SEEDS)
def test_copies_equal_their_source_and_hold_no_excluded_value(copies, postgres, seed):
    sequence = Sequence(copies, postgres, seed)
    sequence.settle()
    with intercepted(sequence.on_point):
        for step in sequence.random.choices([*STEPS], [*STEPS.values()], k=8):
            print("--", step.__name__)
            step(sequence)
            sequence.write()
        for name in sequence.tables:  # a copy with this row has had all earlier changes
            copies.sql(f"insert into {name} (id, n) values (99, 0)")
        sequence.settle()
    for name in sequence.tables:
        assert "hush" not in repr(copies.pipeline.records(f"shop.public.{name}"))
