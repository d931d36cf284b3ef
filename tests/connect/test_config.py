from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import pytest

from streambus_connect import RecordSink
from streambus_connect._config.connector import load_connector
from streambus_connect._config.file import Section, read_sections
from streambus_connect._config.secrets import find_secrets, redact
from streambus_connect.errors import ConfigError
from tests.connect.events import SOURCE

if TYPE_CHECKING:
    from decimal import Decimal


@dataclass
class Settings:
    url: str = ""
    pin: str = field(default="", repr=False)
    port: int = 0
    wait_ms: int = 0
    body_bytes_max: int = 0
    mode: Literal["fast", "safe"] = "safe"
    folder: Path = Path()

    def __post_init__(self):
        if self.port < 0:
            raise ValueError(f"cannot use {self.url} with {self.pin}")


class Discard(RecordSink):
    settings: Settings

    def handle(self, record):
        pass


class Async(RecordSink):
    async def handle(self, record):
        pass


class Lazy(RecordSink):
    def handle(self, record):
        yield


class Annotated(Discard):
    settings: Settings
    limit: Decimal


SINK = f'[sinks.out]\ntype = "{__name__}:Discard"\ntopics = ["a*"]\n'


@pytest.fixture
def load(tmp_path):
    def loaded(text, encoding="utf-8"):
        (tmp_path / "connect.toml").write_text(text, encoding)
        return load_connector(read_sections(tmp_path / "connect.toml")[0])

    return loaded


def test_plugin_may_name_types_that_only_a_type_checker_imports(load):
    assert load(SINK.replace("Discard", "Annotated") + "port = 7").settings == Settings(port=7)


@pytest.mark.parametrize(("plugin", "message"), [("Async", "async def handle"), ("Lazy", "yield")])
def test_plugin_whose_method_would_never_run_is_refused(load, plugin, message):
    with pytest.raises(ConfigError, match=message):
        load(SINK.replace("Discard", plugin))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_variables_files_and_units(load, monkeypatch, tmp_path, encoding):
    monkeypatch.setenv("PORT", "5432")
    (tmp_path / "pin").write_text('a"${PORT}\n')
    text = f"""{SINK}
        url = "$${{PORT}} $1 ${{PORT}}"
        pin = "${{file:pin}}"
        port = "${{PORT}}"
        wait_ms = "1m"
        body_bytes_max = "2KiB"
        folder = "lake"
    """
    assert load(text.replace("\n", "\r\n"), encoding).settings == Settings(
        "${PORT} $1 5432", 'a"${PORT}', 5432, 60_000, 2048, "safe", Path("lake")
    )


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "has no connector"),
        ("[source.a]", "source is unexpected"),
        ("[[sources]]", "sources is unexpected"),
        ("[sources]\ntype = 'tail'", "sources.type is outside a connector"),
        ('[sources."../a"]', "has an invalid name"),
        ("[sources.a]\n[sinks.a]", "sinks.a has the same name as sources.a"),
        ("[sources.a]", "sources.a.type must be postgres, schedule, tail or module:Class"),
        ("[sources.a]\ntype = 'no_such_module:A'", "No module named 'no_such_module'"),
        ("[sources.a]\ntype = 'streambus_connect:Source'", "lacks the methods open, read"),
        (f"[sinks.a]\ntype = '{SOURCE}'", "must name a subclass of Sink or RecordSink"),
        (f"[sources.a]\ntype = '{SOURCE}'", "sources.a.path is missing"),
        (f"[sources.a]\ntype = '{SOURCE}'\nrename = [['a', '\\2']]", "rename has an invalid"),
        (f"[sources.a]\ntype = '{SOURCE}'\npartitions = 0", "partitions must be 1 to"),
        ("[sources.a]\ntype = 'postgres'\ntables = ['*']\nurl = '$URL'", "a.url is invalid"),
        (SINK + "ports = 1", "sinks.out.ports is not a setting of .*; did you mean port"),
        (SINK + "url = '${NO_SUCH_VARIABLE}'", "url needs the environment variable NO_SUCH"),
        (SINK + "url = '${file:missing}'", "url refers to an unreadable file"),
        (SINK + "mode = 'quick'", "mode is invalid: use fast, safe"),
        (SINK + "tasks = 0", "tasks is invalid"),
        (SINK + "wait_ms = 'soon'", "wait_ms is invalid"),
        (SINK + "dead_letters = 'a.dead'", "matches the sink's own topics"),
        (SINK + "dead_letters = '_connect.status'", "is not a valid topic name"),
    ],
)
def test_errors_name_the_key(load, text, message):
    with pytest.raises(ConfigError, match=message):
        load(text)


@pytest.mark.parametrize(
    "rest",
    [
        "pin = hunter2",
        "pin = '${PIN:-hunter2}'",
        "pin = ['hunter2']",
        "port = -1\npin = 'hunter2'",
        "port = -1\nurl = 'postgresql://me:hunter2@db/shop'",
        "wait_ms = '${DB_PASSWORD}'",
    ],
)
def test_errors_hold_no_secret(load, monkeypatch, rest):
    monkeypatch.setenv("DB_PASSWORD", "hunter2")
    with pytest.raises(ConfigError) as raised:
        load(SINK + rest)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("settings", "text", "redacted"),
    [
        ({"url": "x://me:a%20b@db"}, "a b or a%20b at db", "*** or *** at db"),
        ({"url": "x://me:one@two@db"}, "no host two@db", "no host ***@db"),
        ({"url": "host=db password='a b'"}, "db refused a b", "db refused ***"),
        ({"url": "https://h/?a=1&token=xyz"}, "GET /?a=1&token=xyz", "GET /?a=1&token=***"),
        ({"headers": {"Authorization": "Bearer xyz"}}, "unknown: xyz", "unknown: ***"),
        ({"password": "or"}, "error: or", "error: ***"),
        ({"token": "a/b+c="}, r"a\/b\u002Bc= a\\/b+c= a%2fb%2Bc%3D", "*** *** ***"),
        ({"token": "a&\"é'b"}, r"a&amp;&quot;é&#x27;b a&\"\u00e9\'b", "*** ***"),
        ({"token": "xyz\n"}, "unknown: xyz.", "unknown: ***."),
        ({"url": "x://me:aa@bb,cc@db"}, "no host cc@db", "no host ***@db"),
        ({"url": "host=db;password=aa/b,cc"}, "no host aa/b or cc", "no host *** or ***"),
        ({"token": "1"}, "-b 127.0.0.1 -t t:1", "-b 127.0.0.1 -t t:1"),
        ({"password": ""}, "error", "error"),
    ],
)
def test_redaction(settings, text, redacted):
    assert redact(text, set(find_secrets("", settings))) == redacted


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://shop:{}@db/other",
        "postgres://me:{}@db:5432/shop?sslmode=require",
        "user=shop password={}",
    ],
)
def test_password_that_equals_a_name_leaves_remedies_whole(tmp_path, url):
    table = {"type": "sql", "topics": ["t"], "url": url.format("shop")}
    connector = load_connector(Section("sink", "out", str(tmp_path), table))
    assert connector.redact("GRANT ALL ON t TO shop") == "GRANT ALL ON t TO shop"
    assert connector.redact(table["url"]) == url.format("***")


def test_password_in_the_users_place_stays_secret(tmp_path, monkeypatch):
    monkeypatch.setenv("DB_PASSWORD", "hunter2")
    table = {"type": "sql", "topics": ["t"], "url": "postgresql://${DB_PASSWORD}:me@db"}
    connector = load_connector(Section("sink", "out", str(tmp_path), table))
    assert connector.redact("no role hunter2") == "no role ***"


def test_storage_key_with_a_line_end_is_refused(load):
    with pytest.raises(ConfigError, match="access_key_id must be ASCII"):
        load(
            "[sinks.a]\ntype = 'files'\ntopics = ['t']\npath = 's3://b'\n"
            'storage_options.access_key_id = "key\\n"'
        )


@pytest.mark.parametrize(
    ("kind", "table", "key", "value"),
    [
        ("sink", {"type": "files"}, "path", "~/lake"),
        ("sink", {"type": "http"}, "url", "${file:~/url}"),
        ("sink", {"type": "http", "url": "https://127.0.0.1"}, "ca_file", "~/ca.pem"),
        ("source", {"type": "tail"}, "paths", ["~no-such-user/*.log"]),
        ("source", {"type": "tail", "paths": ["a"]}, "rotated_folders", ["~/old"]),
    ],
)
def test_path_without_a_home_names_its_setting(tmp_path, monkeypatch, kind, table, key, value):
    monkeypatch.delenv("HOME", raising=False)
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    table = table | {key: value} | ({"topics": ["t"]} if kind == "sink" else {"topic": "t"})

    def check():
        connector = load_connector(Section(kind, "a", str(tmp_path), table))
        connector.plugin(connector.settings, connector.context(None)).check_settings()

    with pytest.raises(ConfigError, match=f"{key} has a path with ~"):
        check()
