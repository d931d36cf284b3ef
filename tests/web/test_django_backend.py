"""The backend for Django's tasks API, with a real worker. Django runs only in other processes."""

import ast
import json
import os
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from streambus_client import Admin, Producer, dead_letter_origin
from tests.support.teams import Team
from tests.support.waiting import wait_until

SHELL = """
import django; django.setup()
from datetime import timedelta
from django.core.management import call_command
from django.test import override_settings
from django.utils.timezone import now
from streambus_client.django import TaskBackend
from tasks import *
for line in sys.stdin:
    try:
        value = eval(line)
    except Exception as error:
        value = f"{type(error).__name__}: {error}"
    print(ascii(getattr(value, "id", value)), flush=True)
"""


class Project:
    def __init__(self, team, folder, more_tasks=""):
        self.team, self.folder = team, folder
        here = Path(__file__).parent
        shutil.copy(here / "django_settings.py", folder / "settings.py")
        (folder / "tasks.py").write_text((here / "django_tasks_module.py").read_text() + more_tasks)
        (folder / "journal").touch()
        self.environment = os.environ | {
            "DJANGO_SETTINGS_MODULE": "settings",
            "STREAMBUS_BROKERS": team.address,
        }

    @contextmanager
    def _process(self, *arguments, **options):
        command = [sys.executable, *arguments]
        with subprocess.Popen(command, cwd=self.folder, env=self.environment, **options) as process:
            try:
                yield process
            finally:
                process.kill()

    @contextmanager
    def sending(self):
        """Run the process for `evaluate`."""
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with self._process("-c", SHELL, **pipes) as self.shell:
            yield

    @contextmanager
    def working(self, options):
        line = f"-m django streambus_worker --processes 1 --child-failures-max 0 {options}"
        with (
            (self.folder / "log").open("w") as log,
            self._process(*line.split(), stderr=log) as self.worker,
        ):
            yield

    def log(self):
        return (self.folder / "log").read_text()

    def evaluate(self, expression):
        """Return a value, the id of a task's result, or an error's text."""
        print(expression, file=self.shell.stdin, flush=True)
        return ast.literal_eval(self.shell.stdout.readline())

    def signals(self, result_id):
        """Wait until a task has finished; return the status, attempt and value of each signal."""
        assert result_id.isalnum(), result_id

        def finished():
            assert self.worker.poll() is None, self.log()
            rows = map(json.loads, (self.folder / "journal").read_text().split("\n")[:-1])
            found = [tuple(row[1:]) for row in rows if row[0] == result_id]
            found.sort(key=lambda each: each[1])  # the sender's signal can come after the worker's
            return found and found[-1][0] in ("SUCCESSFUL", "FAILED") and found

        return wait_until(finished, "the end of the task")

    def run(self, expression):
        *_, (status, attempt, value) = self.signals(self.evaluate(expression))
        assert (status, attempt) == ("SUCCESSFUL", 1), self.log()
        return value

    def dead_letter(self, part):
        def find():
            return [x for x in self.team.records("django.default.dead") if part in x.value]

        return dead_letter_origin(wait_until(find, "the dead letter", pause_s=0.1)[0])


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    with Team("django.", "any.") as team:
        project = Project(team, tmp_path_factory.mktemp("django"))
        with project.sending(), project.working("--backend default --wrapper tasks:atomic"):
            project.run("echo.enqueue()")
            yield project


def test_a_task_gets_its_arguments_and_sends_the_signals(project):
    assert project.signals(project.evaluate(r"echo.enqueue((1, b'a'), text='\xe9\ud800')")) == [
        ("READY", 0, None),
        ("RUNNING", 1, None),
        ("SUCCESSFUL", 1, [[[1, "a"]], {"text": "\xe9\ud800"}]),
    ]
    assert project.run("asyncio.run(echo.aenqueue(1))") == [[1], {}]
    assert project.run("decorated.enqueue('ann')") == ["tenant", "ann"]


def test_a_task_succeeds_only_after_its_body_has_run(project):
    assert project.run("decorated_async.enqueue()") == "tenant"
    result_id = project.evaluate("generator.enqueue()")
    assert "is a generator" in project.dead_letter(result_id.encode()).error


def test_settings_and_tasks_can_read_the_name_of_the_command(project):
    assert project.run("command.enqueue()") == "streambus_worker"


def test_the_worker_logs_each_event_once_under_the_projects_logging(project):
    assert project.log().count("; processes: 1") == 1


def test_a_queue_name_selects_the_topic(project):
    assert project.run("describe.using(queue_name='mail').enqueue()") == ["mail", None]
    assert len(project.team.records("django.mail")) == 1


@pytest.mark.parametrize("use_tz", [True, False])
@pytest.mark.parametrize("delay_s", [-60, 0, 0.3])
def test_a_task_never_runs_before_run_after(project, delay_s, use_tz):
    call = f"describe.using(run_after=now() + timedelta(seconds={delay_s})).enqueue()"
    _, late_s = project.run(f"override_settings(USE_TZ={use_tz})(lambda: {call})()")
    assert 0 <= late_s < 600


def test_a_failed_attempt_is_retried_and_finishes_once(project):
    signals = project.signals(project.evaluate("fail.enqueue('once')"))
    assert [each[:2] for each in signals[1:]] == [("RUNNING", 1), ("RUNNING", 2), ("SUCCESSFUL", 2)]


@pytest.mark.parametrize(
    ("how", "attempts", "error"),
    [("always", 2, "ValueError"), ("give up", 1, "GiveUp"), ("crash", 2, "ChildProcessError")],
)
def test_a_final_failure_has_a_signal_and_a_dead_letter(project, how, attempts, error):
    result_id = project.evaluate(f"fail.enqueue({how!r})")
    *_, (status, attempt, path) = project.signals(result_id)
    assert (status, attempt, path.rpartition(".")[2]) == ("FAILED", attempts, error)
    assert error in project.dead_letter(result_id.encode()).error


def test_an_error_of_a_receiver_does_not_repeat_its_task(project):
    result_id = project.evaluate("echo.enqueue('fail the receiver')")
    with Admin(project.team.address, security=project.team.root) as admin:
        wait_until(lambda: not admin.describe_queue("django.default").unfinished, pause_s=0.1)
    assert [each[0] for each in project.signals(result_id)] == ["READY", "RUNNING", "SUCCESSFUL"]


def test_old_connections_are_closed_between_jobs_and_outside_the_wrappers(project):
    for _ in range(2):
        assert project.run("use_connection.enqueue()") is True
        assert project.run("use_async_connection.enqueue()") == 1


def test_a_task_may_name_types_that_only_a_type_checker_imports(project):
    assert project.run("annotated.enqueue(3)") == 3


def test_a_task_that_0_9_0_has_stored_runs(project):
    value = (
        b'{"version":1,"id":"stored","task":"tasks:echo","args":[1],"kwargs":{"a":2},'
        b'"fits_signature":true,"backend":"default","queue_name":"default",'
        b'"enqueued_at":"2027-01-01T00:00:00+00:00","run_after":null,"trace":{}}'
    )
    with Producer(project.team.address, security=project.team.root) as producer:
        producer.send("django.default", value)
    assert project.signals("stored")[-1] == ("SUCCESSFUL", 1, [[1], {"a": 2}])


def test_records_that_are_not_tasks_become_dead_letters(project):
    fields = json.loads(project.team.records("django.default")[0].value)
    changes = {"args": "abc"}, {"task": 1}, {"run_after": "soon"}, {"version": None}
    values = [b"\xff", b"[1, 2]", *(json.dumps(fields | each).encode() for each in changes)]
    with Producer(project.team.address, security=project.team.root) as producer:
        producer.submit_many("django.default", values)
    for value in values:
        assert "not a Django task" in project.dead_letter(value).error


def test_the_first_task_creates_its_queue_without_a_worker(project):
    call = "echo.using(backend='any', queue_name='new', run_after=now() + timedelta(1)).enqueue()"
    assert project.evaluate(call).isalnum()
    with Admin(project.team.address, security=project.team.root) as admin:
        queue = admin.describe_queue("any.new")
    assert queue.unfinished == 1
    assert queue.settings["attempts_max"] == "2"
    assert queue.settings["dead_letter_topic"] == "any.new.dead"


def test_backends_share_their_producer(project):
    assert project.evaluate("len({TaskBackend('a', {})._producer() for _ in range(3)})") == 1


REFUSALS = {
    "echo.using(priority=1)": "does not support setting priority",
    "echo.using(queue_name='mial')": "'mial' is not valid",
    "echo.get_result('1')": "NotImplementedError",
    "echo.enqueue(now())": "TypeError: Unsupported type",
    "fail.enqueue()": "TypeError: task tasks:fail: missing a required argument",
    "renamed.enqueue()": "there is no task tasks:plain; use @task",
    "echo.using(run_after=now() + timedelta(30)).enqueue()": "topic alter django.default",
    "echo.using(backend='outbox', run_after=now())": "does not support run_after",
    "echo.using(backend='outbox').enqueue()": "OUTBOX must name an installed model",
    "echo.using(backend='outbox', queue_name='a b').enqueue()": "is no valid topic name",
    "TaskBackend('a', {'OPTIONS': {'BROKER': ''}})": "TASKS['a']: BROKER is unknown",
    "TaskBackend('a', {'OPTIONS': {'BROKERS': 'a:b'}})": "BROKERS is invalid",
    "TaskBackend('a', {'OPTIONS': {'RETRY': 3}})": "RETRY is 3; use a Retry",
    "TaskBackend('a', {'OPTIONS': {'TIMEOUT': 0}})": "TIMEOUT must be a positive",
    "TaskBackend('a', {'QUEUES': [], 'OPTIONS': {'RESULTS': True}})": "RESULTS needs QUEUES",
    "call_command('streambus_worker', backend='default', queue='mial')": "'mial' in its QUEUES",
    "call_command('streambus_worker', backend='other')": "'other' is not a StreamBus backend",
    "call_command('streambus_worker')": "'any' lists no QUEUES",
}


def test_mistakes_are_refused_and_send_nothing(project):
    before = len(project.team.records("django.default"))
    for expression, error in REFUSALS.items():
        assert error in project.evaluate(expression)
    assert len(project.team.records("django.default")) == before


NEWER = """
@task
def added():
    pass

@task
def plain():
    pass

@task
@transaction.atomic
def changed(name, language):
    pass
"""


def test_new_tasks_and_parameters_wait_for_a_newer_worker(project, tmp_path_factory):
    older = "@task\n@transaction.atomic\ndef changed(name): pass"
    old = Project(project.team, tmp_path_factory.mktemp("old"), older)
    new = Project(project.team, tmp_path_factory.mktemp("new"), NEWER)
    using, options = "using(backend='any', queue_name='both')", "--backend any --queue both"
    calls = {"added": "", "plain": "", "changed": "'ann', language='fr'"}
    with new.sending():
        ids = [new.evaluate(f"{name}.{using}.enqueue({each})") for name, each in calls.items()]
    with old.working(options):
        wait_until(lambda: all(f"task tasks:{name}" in old.log() for name in calls))
        assert old.signals(project.evaluate(f"echo.{using}.enqueue()"))[-1][0] == "SUCCESSFUL"
        old.worker.terminate()
        assert old.worker.wait(60) == 0
    with Admin(project.team.address, security=project.team.root) as admin:
        assert admin.describe_queue("any.both").dead == 0
    with new.working(options):
        assert [new.signals(each)[-1] for each in ids] == [("SUCCESSFUL", 1, None)] * 3


RESULTS = """
@task
async def returns(source):
    return eval(source)

def kept(function, queue_name="mail"):
    return function.using(backend="kept", queue_name=queue_name)

def facts(result):
    if result.status == "SUCCESSFUL":
        assert result.enqueued_at < result.finished_at >= result.started_at
        return ["SUCCESSFUL", result.attempts, result.return_value]
    errors = [(each.exception_class.__name__, each.traceback) for each in result.errors]
    return [str(result.status), result.attempts, errors]
"""


def test_any_process_gets_and_refreshes_results(project, tmp_path):
    def end(result_id):
        def facts():
            found = reader.evaluate(f"facts(kept(echo).get_backend().get_result({result_id!r}))")
            assert isinstance(found, list), found
            return found[0] != "READY" and found

        return wait_until(facts, "the result")

    sender, reader = (
        Project(project.team, tmp_path, RESULTS),
        Project(project.team, tmp_path, RESULTS),
    )
    project.team.admin.create_queue("any.kept.default", "any.kept.default")  # before the option
    with sender.sending(), reader.sending():
        first = sender.evaluate("(result := kept(echo).enqueue((1, b'a'), b=None))")
        unindexed = sender.evaluate("kept(echo, 'default').enqueue()")
        assert sender.evaluate("result.refresh() or facts(result)") == ["READY", 0, []]
        assert "NotIndexedError" in reader.evaluate(f"kept(echo).get_result({unindexed!r})")
        with sender.working("--backend kept --queue default"):
            wait_until(lambda: "running" in sender.log())
        with sender.working("--backend kept --queue default --queue mail"):
            done = ["SUCCESSFUL", 1, [[[1, "a"]], {"b": None}]]
            assert end(first) == done
            assert sender.evaluate("asyncio.run(result.arefresh()) or facts(result)") == done
            assert reader.evaluate(f"facts(asyncio.run(kept(echo).aget_result({first!r})))") == done
            assert "TaskResultMismatch" in reader.evaluate(f"kept(fail).get_result({first!r})")
            for missing in "0" * 32, "", "x" * 2000, 7:
                assert "DoesNotExist" in reader.evaluate(f"kept(echo).get_result({missing!r})")

            with Producer(project.team.address, security=project.team.root) as producer:
                [job] = project.team.records("any.kept.mail")
                producer.send(
                    job.topic, job.value, key="1" * 32, timestamp_ms=job.timestamp_ms - 10**6
                )
                end("1" * 32)
                producer.send("any.kept.mail.results", None, key="1" * 32)  # as if it had expired
            expired = f"kept(echo).get_backend().get_result({'1' * 32!r})"
            wait_until(lambda: "DoesNotExist" in reader.evaluate(expired))

            assert end(sender.evaluate("kept(fail, 'default').enqueue('once')")) == [
                "SUCCESSFUL", 2, None,
            ]  # fmt: skip
            assert end(sender.evaluate("kept(fail).enqueue('always')")) == [
                "FAILED", 2, [("JobFailedError", "ValueError: always")],
            ]  # fmt: skip
            assert end(sender.evaluate("kept(returns).enqueue('(b\"a\",)')"))[2] == ["a"]
            for source in "object()", "float('nan')":
                result_id = sender.evaluate(f"kept(returns).enqueue({source!r})")
                status, attempts, [(_, text)] = end(result_id)
                assert (status, attempts, "cannot be stored" in text) == ("FAILED", 1, True)
                assert [each[0] for each in sender.signals(result_id)][1:] == ["RUNNING", "FAILED"]
