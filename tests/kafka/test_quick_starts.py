"""The programs and commands of docs/kafka/languages.md."""

import shlex
import shutil
from contextlib import ExitStack

import pytest

from tests.kafka.conftest import ON_REQUEST, PASSWORD, Site, java_with_login
from tests.kafka.engines import replaced
from tests.kafka.test_clients import run
from tests.support.command_line import streambus
from tools.languages_document import ADDRESS, FOLDER, QUICK_STARTS

pytestmark = ON_REQUEST
KGO = '"github.com/twmb/franz-go/pkg/kgo"'
LOGINS = {
    ".go": {
        KGO: f"; {KGO.replace('kgo', 'sasl/plain')}",
        "kgo.NewClient(": 'kgo.SASL(plain.Auth{User: "team",'
        f' Pass: "{PASSWORD}"}}.AsMechanism()),',
    },
    ".mjs": {
        "Kafka({": f'sasl: {{ mechanism: "plain", username: "team", password: "{PASSWORD}" }},'
    },
    ".rs": {
        "ClientConfig::new();": 'config.set("security.protocol", "SASL_PLAINTEXT")'
        '.set("sasl.mechanism", "PLAIN").set("sasl.username", "team")'
        f'.set("sasl.password", "{PASSWORD}");'
    },
}
"""For each language, the text that logs in, and the text after which it goes."""


def add_login(folder):
    for path in folder.rglob("*.*"):
        source = java_with_login(path.read_text())
        for place, login in LOGINS.get(path.suffix, {}).items():
            source = replaced(source, place, place + login)
        path.write_text(source)


@pytest.fixture
def single(start, tmp_path):
    with ExitStack() as stack:
        yield Site(stack, tmp_path, 1, prefixes=("greetings", start.folder))


@pytest.mark.parametrize("start", QUICK_STARTS, ids=lambda start: start.folder)
def test_quick_start_writes_reads_and_resumes(start, single, tmp_path):
    built = shutil.ignore_patterns("target", "node_modules", "go.mod")
    folder = shutil.copytree(FOLDER / start.folder, tmp_path / "example", ignore=built)
    add_login(folder)
    for line in start.install.splitlines():
        run(*shlex.split(line), folder=folder)
    assert streambus("topic", "create", "greetings", address=single.native[0]).returncode == 0
    single.producer.send("greetings", b"hello from Python")
    command = shlex.split(start.run.replace(ADDRESS, single.kafka))
    greeting = f"hello from {start.language}"
    assert run(*command, folder=folder).splitlines() == ["hello from Python", greeting]
    assert run(*command, folder=folder).splitlines() == [greeting]
