"""The programs and commands of docs/kafka/languages.md."""

import shlex
import shutil

import pytest

from tests.kafka.conftest import ON_REQUEST
from tests.kafka.test_clients import run
from tools.languages_document import ADDRESS, FOLDER, QUICK_STARTS

pytestmark = ON_REQUEST


@pytest.mark.parametrize("start", QUICK_STARTS, ids=lambda start: start.folder)
def test_quick_start_writes_reads_and_resumes(start, single, tmp_path):
    built = shutil.ignore_patterns("target", "node_modules", "go.mod")
    folder = shutil.copytree(FOLDER / start.folder, tmp_path / "example", ignore=built)
    for line in start.install.splitlines():
        run(*shlex.split(line), folder=folder)
    single.admin.create_topic("greetings")
    single.producer.send("greetings", b"hello from Python")
    command = shlex.split(start.run.replace(ADDRESS, single.kafka))
    greeting = f"hello from {start.language}"
    assert run(*command, folder=folder).splitlines() == ["hello from Python", greeting]
    assert run(*command, folder=folder).splitlines() == [greeting]
