"""Lifespans, wrappers, hooks, logging and spans, with real children and without a broker."""

import asyncio
import shutil
import signal
from pathlib import Path

import pytest
from opentelemetry.sdk.trace import TracerProvider

from streambus_client import Admin, Producer, Record
from streambus_client._producer.outcome import LOST_OUTPUT
from streambus_client._worker.limits import Limits, Reason
from streambus_client._worker.messages import Setup, StartError
from streambus_client._worker.pool import Pool
from tests.client.worker.test_pool import calls, until


@pytest.fixture(autouse=True)
def application(tmp_path, monkeypatch):
    shutil.copy(Path(__file__).with_name("hooks.py"), tmp_path)
    monkeypatch.chdir(tmp_path)
    Path("journal").touch()


def run(*steps, handler="handle", shares_context=False, **functions):
    """Run jobs, or functions of the pool; return the name of each job's error."""
    named = {key: [f"hooks:{each}" for each in text.split()] for key, text in functions.items()}
    setup, errors = (
        Setup(f"hooks:{handler}", ("jobs",), "", shares_context=shares_context, **named),
        [],
    )

    async def main():
        pool = Pool(setup, 1, Limits(120, 120, None, None, None, 3), lambda: None, lambda *_: True)
        try:
            await pool.start()
            for step in steps:
                if callable(step):
                    await step(pool)
                    continue
                job = (
                    Record("jobs", 0, 0, 0, None, step.encode(), ())
                    if isinstance(step, str)
                    else step
                )
                [error] = await asyncio.gather(pool.handle(job), return_exceptions=True)
                errors.append(error and type(error).__name__)
        finally:
            await pool.close()

    asyncio.run(main())
    return errors


def test_job_inherits_only_the_context_of_the_lifespan():
    assert run("leak", "look", lifespans="connect") == [None, None]
    assert calls() == [["default", 0]]


@pytest.mark.parametrize(
    ("wrappers", "tenant"), [("as_tenant transaction", "acme"), ("transaction as_tenant", None)]
)
def test_async_steps_share_one_loop_and_nest_in_order(wrappers, tenant):
    options = {"lifespans": "open_pool", "final_failure_hooks": "broken_hook mark_failed"}
    errors = run("look", "fail", handler="handle_async", wrappers=wrappers, **options)
    assert errors == [None, "OSError"]
    assert calls() == [
        *(["begin", tenant], ["acme", 0], ["commit"]),
        *(["begin", tenant], ["log", "OSError", "acme"]),
        *(["log", "KeyError", None], ["final", "OSError", True]),
        ["closed"],
    ]


def test_application_logs_each_attempt_once_even_after_a_crash():
    errors = run("later", "import", "import", "exit", wrappers="as_tenant")
    assert errors == ["Postpone", "ImportError", "ImportError", "ChildProcessError"]
    assert calls() == [["log", "ImportError", "acme"], ["log", "ChildProcessError", None]]


def test_child_is_replaced_when_its_lifespan_fails():
    async def replaced(pool):
        await until(lambda: pool.counts.replacements[Reason.CRASH])

    assert run("break", replaced, "plain", lifespans="open_pool") == [None, None]
    assert calls() == [["log", "ExceptionGroup", None], ["closed"]]


def test_failing_child_is_replaced_once_its_database_is_back():
    async def stop_database(pool):
        assert not any(pool.counts.replacements.values())
        Path("down").touch()

    async def start_database(pool):
        assert pool.outage
        Path("down").unlink()
        await until(lambda: not pool.outage)

    harmless = "fail", "fail", "plain", "give up", "import", "fail", "fail"
    outage = stop_database, "fail", "plain", "plain", "plain", start_database
    errors = run(*harmless, *outage, "plain", lifespans="connect")
    assert errors[-5:] == ["OSError", "Postpone", "Postpone", "Postpone", None]


@pytest.mark.parametrize(("job", "error"), [("fail", "OSError"), ("fail and wait", "RetryAfter")])
def test_successes_of_another_topic_do_not_keep_a_failing_child(job, error):
    async def replaced(pool):
        await until(lambda: pool.counts.replacements[Reason.CHILD_FAILURES_MAX])

    other = Record("other", 0, 0, 0, None, b"plain", ())
    assert run(*[other, job] * 3, replaced) == [None, error] * 3


def test_lost_output_is_logged_although_dict_config_disables_loggers(streambus_broker, monkeypatch):
    monkeypatch.setenv("STREAMBUS_BROKERS", streambus_broker.address)
    with Admin(streambus_broker.address) as admin:
        admin.create_topic("keyed", config={"cleanup_policy": "compact"})
    assert run("plain", handler="submit_without_key", lifespans="open_producer") == [None]
    assert any(LOST_OUTPUT in each[1] for each in calls())


def test_django_reconnects_after_one_failed_job():
    pytest.importorskip("django", reason="Django is not installed")
    errors = run("disconnect", "query", "query", lifespans="set_up_django")
    assert errors == [None, "ProgrammingError", None]


@pytest.mark.parametrize("handler", ["handle", "handle_async"])
def test_jobs_share_djangos_cache_once_it_is_imported(handler):
    pytest.importorskip("django", reason="Django is not installed")
    run(*["cache"] * 4, handler=handler, lifespans="set_up_django open_pool")
    assert calls()[1:4] == [[1], [2], [3]]


def test_shared_context_carries_over_to_the_next_job():
    run("leak", "look", lifespans="connect", shares_context=True)
    assert calls() == [["other", 0]]


def test_timer_of_a_lifespan_outlasts_a_job():
    run("plain", "look", lifespans="start_timer")
    assert calls()[0][1] > 0


def test_jobs_that_ask_to_wait_keep_their_child():
    errors = run("leak", *["throttled", "postponed"] * 3, "look", shares_context=True)
    assert errors[1:-1] == ["RetryAfter", "Postpone"] * 3
    assert calls()[-1] == ["other", 0]


def test_fork_can_be_terminated_at_once():
    assert run("terminate") == [None]
    assert calls() == [[-signal.SIGTERM]] * 5


def test_spans_continue_the_trace_of_the_sender(streambus_broker):
    with Admin(streambus_broker.address) as admin:
        admin.create_topic("jobs", partitions=1)
    with (
        Producer(streambus_broker.address, tracing=True) as producer,
        TracerProvider().get_tracer("site").start_as_current_span("request") as request,
    ):
        producer.submit("jobs", b"plain", headers={"binary": b"\xff", "empty": None})
        producer.submit_many("jobs", [b"later", b"fail", b"exit"])
    records, sender = streambus_broker.records("jobs", count=4), request.context.span_id
    run(*records, records, "plain", lifespans="set_up_tracing", wrappers="as_tenant")
    assert [each[1:] for each in calls() if each[0] == "CONSUMER"] == [
        *([sender, [sender], is_ok] for is_ok in (True, True, False, False)),
        [None, [sender] * 4, True],
        [None, [], True],
    ]


@pytest.mark.parametrize(
    ("functions", "message"),
    [
        ({"wrappers": "open_pool"}, "must take one argument"),
        ({"lifespans": "note"}, "returned NoneType, not a context manager"),
        ({"final_failure_hooks": "handle"}, "must take two arguments"),
    ],
)
def test_wrong_function_is_refused_at_the_start(functions, message):
    with pytest.raises(StartError, match=message):
        run(**functions)


def test_wrapper_without_a_context_manager_stops_the_worker():
    assert run("plain", wrappers="handle") == ["StartError"]


def test_handler_may_name_types_that_only_a_type_checker_imports():
    with open("hooks.py", "a") as file:
        file.write("\n\ndef annotated(record: NotImported) -> None:\n    pass\n")
    assert run("plain", handler="annotated") == [None]
