"""An application with a lifecycle. A job's value names its behaviour."""

import asyncio
import json
import logging.config
import os
import signal
import time
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from pathlib import Path

from streambus_client import GiveUp, Postpone, Producer, RetryAfter

tenant, pool = ContextVar("tenant", default=None), ContextVar("pool")
broken = asyncio.Event()


def note(*event):
    with open("journal", "a") as file:
        file.write(json.dumps(event) + "\n")


class Tracker(logging.Handler):
    def emit(self, record):
        subject = type(record.exc_info[1]).__name__ if record.exc_info else record.getMessage()
        note("log", subject, tenant.get())


logging.config.dictConfig(
    {"version": 1, "handlers": {"a": {"()": Tracker}}, "root": {"handlers": ["a"]}}
)


def connect():
    if Path("down").exists():
        raise ConnectionRefusedError
    tenant.set("default")
    yield


@asynccontextmanager
async def open_pool():
    async def watch():
        await broken.wait()
        raise OSError

    async with asyncio.TaskGroup() as tasks:
        watcher = tasks.create_task(watch())
        pool.set(asyncio.get_running_loop())
        yield
        watcher.cancel()
    note("closed")


def set_up_tracing():
    from opentelemetry import trace
    from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

    class Exporter(SpanProcessor):
        def on_end(self, span):
            links = [each.context.span_id for each in span.links]
            note(span.kind.name, span.parent and span.parent.span_id, links, span.status.is_ok)

    trace.set_tracer_provider(provider := TracerProvider())
    provider.add_span_processor(Exporter())
    yield


def set_up_django():
    from django.conf import settings

    settings.configure(
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}},
        CACHES={
            "unused": {"BACKEND": "missing.Cache"},
            "default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
        },
    )
    yield


def start_timer():
    signal.alarm(1000)
    yield


@contextmanager
def as_tenant(record):
    token = tenant.set("acme")
    try:
        yield
    except TimeoutError:
        raise Postpone(1) from None
    finally:
        tenant.reset(token)


async def transaction(record):
    note("begin", tenant.get())
    yield
    note("commit")


def handle(job):
    match "batch" if isinstance(job, list) else job.value.decode():
        case "leak":
            tenant.set("other")
            signal.alarm(100)
        case "look":
            note(tenant.get(), signal.alarm(0))
        case "fail":
            raise OSError
        case "later":
            raise TimeoutError
        case "import":
            raise ImportError
        case "give up":
            raise GiveUp
        case "exit":
            os._exit(1)
        case "break":
            broken.set()
        case "query" | "disconnect":
            from django.db import connection

            connection.cursor().execute("select 1")
            if job.value == b"disconnect":
                connection.connection.close()
        case "throttled":
            raise RetryAfter(1)
        case "fail and wait":
            try:
                os.close(-1)
            except OSError:
                raise RetryAfter(1) from None
        case "postponed":
            raise Postpone(1)
        case "cache":
            from django.core.cache import cache

            cache.uses = getattr(cache, "uses", 0) + 1
            note(cache.uses)
        case "terminate":
            os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
            for _ in range(5):
                if not (pid := os.fork()):
                    time.sleep(5)
                    return
                os.kill(pid, signal.SIGTERM)
                note(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))


async def handle_async(record):
    assert pool.get() is asyncio.get_running_loop()
    handle(record)


async def mark_failed(record, error):
    note("final", type(error).__name__, pool.get() is asyncio.get_running_loop())


def broken_hook(record, error):
    raise KeyError


def open_producer():
    with Producer(os.environ["STREAMBUS_BROKERS"], linger_ms=60_000) as producer:
        pool.set(producer)
        yield


def submit_without_key(record):
    pool.get().submit("keyed", b"")
