"""Calls the PostgreSQL source as the runtime does, so that a test decides when it stops."""

import json
from contextlib import closing
from pathlib import Path

import psycopg

from streambus_connect import Context, Limits, Reset
from streambus_connect._postgres.settings import PostgresSettings
from streambus_connect._postgres.source import PostgresSource
from tests.support.waiting import wait_until

TABLE = "create table t (id int primary key, v text)"
LARGE = "(select string_agg(md5(n::text), '') from generate_series(1, 300) n)"


def events(records):
    return [json.loads(each.value) for each in records if each.value is not None]


def ids(records):
    return [(each["after"] or each["before"])["id"] for each in events(records)]


class Driver:
    def __init__(self, url):
        self.url = url
        self.settings = {"url": url, "tables": ("public.*",)}
        self.context = Context("shop", Path(), None)
        self.position = self.source = None

    def connect(self, **options):
        return psycopg.connect(self.url, **options)

    def sql(self, *statements):
        with self.connect(autocommit=True) as connection:
            for each in statements:
                cursor = connection.execute(each)
            return cursor.fetchall() if cursor.description else []

    def plugin(self):
        return PostgresSource(PostgresSettings(**self.settings), self.context)

    def open(self, **settings):
        """Start or restart from the last position."""
        self.close()
        self.settings |= settings
        self.source = self.plugin()
        self.source.open(self.position)
        return self

    def close(self):
        if self.source:
            self.source.close()

    def stop(self):
        self.close()
        wait_until(lambda: not self.sql("select 1 from pg_replication_slots where active"))

    def read(self, count=5000, *, confirm=True, wait_s=0.01):
        records, position = self.source.read(Limits(records_max=count, wait_s=wait_s))
        self.position = json.loads(json.dumps(position))
        if confirm:
            self.source.committed(position)
        return records

    def take(self, count, **options):
        records = []

        def has_all():
            records.extend(self.read(count - len(records), **options))
            return len(records) >= count

        wait_until(has_all, timeout_s=60, pause_s=0)
        return records

    def drain(self):
        """Read the pending snapshots, and all that is committed."""
        records = []
        [[end]] = self.sql("select pg_current_wal_flush_lsn() - '0/0'")

        def has_all():
            records.extend(self.read())
            paused = {each.table for each in self.context.tables if each.phase == "paused"}
            if self.position["backlogs"] and not paused:
                return False
            return self.position["lsn"] >= end and paused.issuperset(self.position["pending"])

        wait_until(has_all, timeout_s=60, pause_s=0)
        return records

    def check(self, **settings):
        self.settings |= settings
        with closing(self.plugin()) as source:
            return list(source.check(self.position))

    def errors(self, **settings):
        return [each for each in self.check(**settings) if each.is_error]

    def reset(self, action, *tables):
        self.close()
        with closing(self.plugin()) as source:
            self.position = source.reset(self.position, Reset(action, tables))
        return self

    def forget_defaults(self):
        """Reduce the position to what 0.9.0 stores."""
        del self.position["defaults"]

    def forget_extension(self):
        """Reduce the position to what 0.8.0 stores."""
        self.forget_defaults()
        for each in ("extension", "lineage", "outbox", "horizon", "restarts", "suspended"):
            del self.position[each]
        for table in self.position["tables"].values():
            for each in table.keys() - {"oid", "entry", "omitted", "attached", "missed"}:
                del table[each]

    def has_warned(self, text):
        return any(text in each for each in self.context.warnings)

    def states(self):
        return [(each.table, each.phase, each.reason) for each in self.context.tables]
