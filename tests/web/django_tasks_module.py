"""The tasks of test_django_backend.py, which copies this file. Each signal goes to a journal."""

import asyncio
import functools
import json
import os
import sys
import time
from typing import TYPE_CHECKING

from asgiref.sync import sync_to_async
from django.contrib.contenttypes import models  # noqa: F401 - fails before django.setup()
from django.db import connection, transaction
from django.dispatch import receiver

from streambus_client import GiveUp
from streambus_client.django._api import base, signals

if TYPE_CHECKING:
    from decimal import Decimal

task = base.task
loops = set()


@receiver([signals.task_enqueued, signals.task_started, signals.task_finished])
def write_journal(task_result, **_):
    result, value = task_result, None
    if result.status == "SUCCESSFUL":
        value = result.return_value
    elif result.status == "FAILED":
        value = result.errors[-1].exception_class_path
        assert result.errors[-1].exception_class is sys.exc_info()[0]
    with open("journal", "a") as file:
        file.write(json.dumps([result.id, result.status, result.attempts, value]) + "\n")
    assert value != [["fail the receiver"], {}]


def atomic(_record):
    return transaction.atomic()


@task
def annotated(amount: Decimal) -> Decimal:
    return amount


@task
def echo(*args, **kwargs):
    return [list(args), kwargs]


@task(takes_context=True)
def describe(context):
    own = context.task_result.task
    return [own.queue_name, own.run_after and time.time() - own.run_after.timestamp()]


@task(takes_context=True)
def fail(context, how):
    if how == "crash":
        os._exit(1)
    if how == "give up":
        raise GiveUp("no")
    if how == "always" or context.attempt == 1:
        raise ValueError(how)


@task
def use_connection():
    """Fails if an earlier job has used the same connection."""
    connection.cursor().execute("create temporary table used (x)")
    return connection.in_atomic_block


@task
async def use_async_connection():
    await sync_to_async(use_connection.func)()
    loops.add(asyncio.get_running_loop())
    return len(loops)


def with_tenant(function):
    @functools.wraps(function)
    def call(*args):
        return function("tenant", *args)

    return call


@task
@with_tenant
def decorated(tenant, name):
    return [tenant, name]


@task
@with_tenant
async def decorated_async(tenant):
    return tenant


@task
def generator():
    yield


@task
def command():
    return sys.argv[1]


def plain():
    pass


renamed = task(plain)
