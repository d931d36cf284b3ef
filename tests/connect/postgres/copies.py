"""A source database, a SQL copy and a Delta copy, and an operator who follows printed remedies."""

import json
import re
import shlex
import time
from collections import Counter

import psycopg

from tests.connect.commands import connect
from tests.connect.lake.lakes import delta_rows
from tests.support.waiting import wait_until

_WAIT_S, _REPEAT_S = 0.7, 3
"""How long a problem must last before the operator acts, and before the operator acts again."""


def _texts(rows, names):
    """Delta may hold a widened column as JSON text."""
    return Counter(tuple(str(row.get(each)).strip('"') for each in names) for row in rows)


class Copies:
    """The source `shop` reads the schema public. `copy` writes the schema copy, `lake` Delta."""

    def __init__(self, pipeline, url):
        self.pipeline, self.running, self.followed = pipeline, {}, []
        self._lakes = {}  # the last commit and the rows of each Delta table
        self._connection = pipeline.enter_context(psycopg.connect(url, autocommit=True))
        self.sql("create schema copy")
        sink = {"topics": ["shop.*"], "mode": "cdc", "flush_ms": 50}
        tables = {"table": "copy.{table}", "offsets_table": "copy.offsets"}
        self.settings = {
            "shop": {"type": "postgres", "url": url, "tables": ["public.*"]},
            "copy": {"type": "sql", "url": url, **tables, **sink},
            "lake": {"type": "delta", "path": "lake/{topic}", **sink},
        }

    def sql(self, statement):
        while True:
            try:
                cursor = self._connection.execute(statement)
            except psycopg.errors.DeadlockDetected:  # with the sink, which shares the database
                continue
            return cursor.fetchall() if cursor.description else []

    def both(self, statement):
        self.sql(f"{statement}; set local search_path = copy; {statement}")

    def file(self, name):
        write = self.pipeline.source if name == "shop" else self.pipeline.sink
        return write(name, **self.settings[name])

    def start(self, *names):
        for name in (x for x in names or self.settings if x not in self.running):
            self.running[name] = self.pipeline.start(self.file(name))

    def stop(self, *names):
        stopped = [self.running.pop(x) for x in names or self.settings if x in self.running]
        for each in stopped:
            each.task.stopping.set()
        for each in stopped:
            each.stop()

    def reset(self, name, *words):
        self.stop(name)
        connect(self.pipeline, "reset", self.file(name), name, *words, "--yes")
        self.start(name)

    def lose_slot(self):
        self.stop("shop")
        wait_until(lambda: not self.sql("select 1 from pg_replication_slots where active"))
        self.sql("select pg_drop_replication_slot(slot_name) from pg_replication_slots")

    def rows(self, name, table):
        if name == "lake":
            path = self.pipeline.folder / "lake" / f"shop.public.{table}"
            last = [each.read_bytes() for each in sorted(path.glob("_delta_log/*.json"))[-1:]]
            if table not in self._lakes or self._lakes[table][0] != last:
                self._lakes[table] = last, delta_rows(path)
            return self._lakes[table][1]
        schema = "copy" if name == "copy" else "public"
        try:
            return [x for [x] in self.sql(f"select to_json(r) from {schema}.{table} r")]
        except psycopg.errors.UndefinedTable:  # the sink has yet to create it
            assert name == "copy"
            return []

    def differences(self, tables):
        """Each copy's missing and surplus rows. Columns named `card…` are excluded."""
        for table in tables:
            rows = self.rows("shop", table)
            names = [x for row in rows[:1] for x in row if not x.startswith("card")]
            for sink in sorted(self.settings.keys() - {"shop"}):
                wanted, found = _texts(rows, names), _texts(self.rows(sink, table), names)
                if wanted != found:
                    yield f"{sink} {table} {names}: {wanted - found!s:.400} {found - wanted!s:.400}"

    def states(self, name):
        return [(x.table, x.phase, x.reason) for x in self.running[name].status.tables]

    def remedies(self):
        for name in (each for each in self.settings if each in self.running):
            status = self.running[name].status
            yield from [(name, status.error)] * (status.state == "failed")
            yield from (
                (name, each.remedy)
                for each in status.tables
                if (each.is_error and each.phase != "withheld")
                or each.reason == "detach"
                or (each.phase == "withheld" and ".card" not in each.problem.split()[0])
            )

    def follow(self, name, remedy):
        """Run a remedy's command or SQL. A problem without one must end by itself."""
        print("remedy:", name, self.states(name), remedy)
        if "exclusive = true" in remedy:
            self.settings[name]["exclusive"] = True
            if "restart the sink" in remedy:
                self.stop(name)
                self.start(name)
        if command := re.search("`streambus connect reset FILE ([^`]+)`", remedy):
            self.reset(*shlex.split(command[1]))
        elif listed := re.search(r" columns = (\[.*\])", remedy):
            self.settings[name]["columns"] = json.loads(listed[1])
            self.stop(name)
            self.start(name)
        elif remedy.endswith(";"):
            self.sql(remedy)
        else:
            return
        self.followed.append(remedy)

    def settle(self, *tables, timeout_s=120):
        """Wait until all copies are equal and healthy."""
        self.start()
        tried, seen, since, deadline = [], None, 0, time.monotonic() + timeout_s
        while (remedy := next(self.remedies(), None)) or next(self.differences(tables), None):
            statuses = [each.status for each in self.running.values()]
            assert time.monotonic() < deadline, "\n".join(
                [*self.differences(tables), *map(repr, statuses)]
            )
            now = remedy, [each.records for each in statuses]
            wait_s = _REPEAT_S if remedy in tried else _WAIT_S
            if now != seen or any(each.snapshot for each in statuses):
                seen, since = now, time.monotonic()
            elif remedy and time.monotonic() > since + wait_s:
                self.follow(*remedy)
                tried.append(remedy)
                seen = None
            time.sleep(0.1)
