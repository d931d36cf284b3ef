"""``streambus worker``: runs a handler for queues or a consumer group, in child processes."""

import asyncio
import math
from enum import StrEnum
from itertools import chain
from pathlib import Path
from typing import Annotated, Any

import typer

from streambus_client import Retry
from streambus_client._addresses import Address, parse_addresses
from streambus_client._cli._options import DEFAULT_BROKERS, Brokers
from streambus_client._cli._profile import profile
from streambus_client._cli._runner import ExitCode, exit_code_for, print_message
from streambus_client._group.options import WORKERS_MAX
from streambus_client._worker.limits import Limits
from streambus_client._worker.messages import Setup, StartError
from streambus_client._worker.service import Service, is_expected, log_to_stderr
from streambus_client._worker.sources import Sources
from streambus_client._worker.watcher import Watcher
from streambus_client.errors import ClientError
from streambus_client.inputs import options
from streambus_client.runtime.paths import is_dir
from streambus_client.runtime.resources import core_count, cpu_quota
from streambus_client.runtime.system import can_measure_memory
from streambus_client.runtime.terminal import print_lines


class _Order(StrEnum):
    by_key = "key"
    by_partition = "partition"
    none = "none"


class _Start(StrEnum):
    earliest = "start"
    latest = "end"


def _seconds(text: str, minimum: float = 0.001) -> Any:
    return typer.Option(parser=options.seconds(minimum), metavar="SECONDS", help=text)


def _size(text: str) -> Any:
    def parse(value: str) -> int:
        if (size := options.size(value)) < 4 << 20:  # Celery counts its limit in KiB
            raise typer.BadParameter(f"{value!r} is below 4 MiB; write a size such as 500MiB")
        return size

    return typer.Option(parser=parse, metavar="SIZE", help=text)


def _count(text: str, maximum: int | None = None) -> Any:
    return typer.Option(min=1, max=maximum, metavar="N", help=text)


def _functions(text: str) -> Any:
    return typer.Option(metavar="MODULE:NAME", help=f"{text}; repeatable.")


def worker(
    handler: Annotated[
        str, typer.Argument(metavar="MODULE:HANDLER", help="A plain or async function.")
    ],
    topic: Annotated[
        list[str] | None,
        typer.Option(
            "--topic",
            "-t",
            metavar="TOPIC",
            help="A name, or MODULE:NAME of a typed Topic; repeatable.",
        ),
    ] = None,
    queues: Annotated[
        list[str] | None,
        typer.Option("--queue", metavar="NAME[=TOPIC,...]", help="A queue to join; repeatable."),
    ] = None,
    no_create: Annotated[
        bool, typer.Option("--no-create", help="Fail unless each queue exists with its topics.")
    ] = False,
    groups: Annotated[
        list[str] | None,
        typer.Option("--group", "-g", metavar="NAME", help="The consumer group to join."),
    ] = None,
    lifespan: Annotated[list[str] | None, _functions("A context around a process's jobs")] = None,
    wrapper: Annotated[list[str] | None, _functions("A context around each job")] = None,
    on_final_failure: Annotated[
        list[str] | None, _functions("Called for a job that is given up")
    ] = None,
    shared_context: Annotated[
        bool, typer.Option("--shared-context", help="Keep context variables between jobs.")
    ] = False,
    processes: Annotated[int | None, _count("Jobs to run at once. [CPUs]", WORKERS_MAX)] = None,
    time_limit: Annotated[float, _seconds("Kill a job that runs longer.")] = 600,
    memory_limit: Annotated[int | None, _size("Kill a job that adds more memory.")] = None,
    child_memory_max: Annotated[
        int | None, _size("Replace a larger process after its job.")
    ] = None,
    child_jobs_max: Annotated[int | None, _count("Replace a process after N jobs.")] = None,
    child_failures_max: Annotated[
        int,
        typer.Option(
            min=0, metavar="N", help="Replace a process after N failures in a row; 0: never."
        ),
    ] = 3,
    start_timeout: Annotated[float, _seconds("Time for imports and lifespans.")] = 120,
    stop_timeout: Annotated[float, _seconds("Time for running jobs after SIGTERM.", 0)] = 20,
    batch_size: Annotated[int | None, _count("Pass lists of up to N records.")] = None,
    batch_wait: Annotated[float, _seconds("Time for a batch to fill.", 0)] = 0,
    http: Annotated[
        str | None, typer.Option(metavar="[HOST:]PORT", help="Serve health and metrics.")
    ] = None,
    reload: Annotated[
        bool, typer.Option("--reload", help="Restart when a Python file changes; for development.")
    ] = False,
    reload_dir: Annotated[
        list[Path] | None,
        typer.Option(parser=options.path, metavar="DIR", help="A folder to watch; repeatable. [.]"),
    ] = None,
    attempts: Annotated[int | None, _count("Group: attempts for each record. [5]")] = None,
    backoff: Annotated[float | None, _seconds("Group: the first retry's delay. [0.1]")] = None,
    dead_letters: Annotated[
        str | None, typer.Option(metavar="TOPIC", help="Group: copy failed records to this topic.")
    ] = None,
    order: Annotated[
        _Order | None,
        typer.Option(metavar="key|partition|none", help="Group: the scope of ordering. [key]"),
    ] = None,
    start: Annotated[
        _Start | None,
        typer.Option("--from", metavar="start|end", help="Group: where a new one begins. [start]"),
    ] = None,
    brokers: Brokers = DEFAULT_BROKERS,
) -> int:
    """Run a handler for a queue or a consumer group, in several processes, until SIGTERM."""
    limits = Limits(
        start_timeout,
        time_limit,
        memory_limit,
        child_jobs_max,
        child_memory_max,
        child_failures_max,
    )
    _check_platform(limits)
    lifespans, wrappers, finals = hooks = [
        tuple(each or ()) for each in (lifespan, wrapper, on_final_failure)
    ]
    if bool(queues) == bool(groups):
        raise typer.BadParameter("pass either --queue NAME or --group NAME")
    if len(set(groups or ())) > 1:
        raise typer.BadParameter("--group takes one name; start a worker for each")
    group = groups[0] if groups else None
    if on_final_failure and group is not None and dead_letters is None:
        raise typer.BadParameter("with --group, --on-final-failure requires --dead-letters")
    if batch_wait and batch_size is None:
        raise typer.BadParameter("--batch-wait requires --batch-size")
    arguments: dict[str, Any] = {
        "stop_timeout": stop_timeout,
        "batch_size": batch_size,
        "batch_wait_ms": batch_wait * 1000,
    }
    client = {"brokers": brokers, "client_id": "streambus-worker", "security": profile()}
    # The pool limits each call. This limit would include waits for a child, and bisection.
    consumer: dict[str, Any] = {"handler_timeout_ms": math.inf}
    if group is not None:
        if no_create or not topic:
            raise typer.BadParameter("--group requires --topic, and does not take --no-create")
        consumer["start"] = (start or _Start.earliest).name
        sources = Sources({group: topic}, [], False, client, consumer)
        wait_ms = (backoff or 0.1) * 1000
        arguments["retry"] = Retry(attempts or 5, wait_ms, max(wait_ms, 30_000))
        arguments |= {"dead_letters": dead_letters, "order": (order or _Order.by_key).value}
    elif any(each is not None for each in (attempts, backoff, dead_letters, order, start)):
        raise typer.BadParameter(
            "a queue stores its attempts, backoff, dead letters, order and start;"
            " set them with `streambus group create`"
        )
    else:
        consumer["create"] = not no_create
        sources = Sources(*_parse_queues(queues or [], topic or []), True, client, consumer)
    for reference in (handler, *chain(*hooks), *(e for e in sources.references if ":" in e)):
        _check_reference(reference)
    address = None if http is None else _parse_http(http)
    watcher = _watcher(reload_dir or [], reload=reload)
    setup = Setup(handler, sources.references, brokers, lifespans, wrappers, finals, shared_context)
    service = Service(setup, processes or _cpu_count(), limits)
    log_to_stderr()
    try:
        asyncio.run(service.run(sources, arguments, address, watcher))
    except StartError as error:  # it may end with the traceback of the user's own application
        print_lines(*f"streambus: {error}".split("\n"), err=True)
        return exit_code_for(error)
    except Exception as error:
        if isinstance(error, ClientError) or not is_expected(error):
            raise
        print_message(f"stopped by {type(error).__name__}: {error}")
        return ExitCode.FAILED
    return ExitCode.OK


def _parse_queues(queues: list[str], topics: list[str]) -> tuple[dict[str, list[str]], list[str]]:
    """Return the topics of each queue, and those that the command line assigns to none."""
    if topics and len(set(queues)) == 1:
        name, separator, listed = queues[0].partition("=")
        if separator:  # release 0.8.0 joins a queue of this name
            together = ",".join(dict.fromkeys(filter(None, [*listed.split(","), *topics])))
            print_message(
                f"warning: with --topic, all of {queues[0]!r} is the name of the queue; to join"
                f" {name!r}, omit --topic and pass --queue {name}={together}"
            )
        return {queues[0]: topics}, []
    found: dict[str, list[str]] = {}
    for text in queues:
        name, separator, listed = text.partition("=")
        own = [each.strip() for each in listed.split(",")] if separator else []
        if not (name and all(own)):
            raise typer.BadParameter(f"--queue {text!r} is not NAME or NAME=TOPIC,...")
        if bool(found.get(name, own)) != bool(own):
            raise typer.BadParameter(f"--queue {name} is given both with and without topics")
        found.setdefault(name, []).extend(own)
    return found, topics


def _watcher(folders: list[Path], *, reload: bool) -> Watcher | None:
    if folders and not reload:
        raise typer.BadParameter("--reload-dir requires --reload")
    for each in folders:
        if not is_dir(each):
            raise typer.BadParameter(f"{each} is not a folder", param_hint="--reload-dir")
    return Watcher(folders or [Path.cwd()]) if reload else None


def _check_platform(limits: Limits) -> None:
    if limits.needs_memory and not can_measure_memory():
        raise typer.BadParameter("--memory-limit and --child-memory-max need Linux")


def _check_reference(text: str) -> None:
    module, _, name = text.partition(":")
    parts = f"{module.replace('-', '_')}.{name}".split(".")
    if module.endswith(".py") or not all(each.isidentifier() for each in parts):
        raise typer.BadParameter(f"{text!r} is not MODULE:NAME, such as shop.tasks:send_mail")


def _parse_http(text: str) -> Address:
    try:
        (address,) = parse_addresses(text if ":" in text else f"127.0.0.1:{text}")
    except ValueError as error:
        raise typer.BadParameter(
            f"{text!r} is not PORT or HOST:PORT", param_hint="--http"
        ) from error
    return address


def _cpu_count() -> int:
    return math.ceil(min(core_count(), cpu_quota(Path("/")), WORKERS_MAX))
