"""Observes the public surface of the StreamBus that is installed in the running interpreter.

`surface` runs this file as a script, also with the interpreters of releases. So it uses only the
standard library and public names. The result is JSON on stdout; `surface` describes its form.
With dotted names as arguments, it describes only those, whether or not they are public.
"""

import contextlib
import dataclasses
import enum
import importlib.util
import inspect
import json
import pkgutil
import re
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from importlib.metadata import distribution
from pathlib import Path

LIBRARIES = ["streambus_storage", "streambus_raft", "streambus_protocol", "streambus_client"]
if importlib.util.find_spec("streambus_connect"):  # earlier releases lack it
    LIBRARIES.append("streambus_connect")
APPLICATIONS = ["streambus_broker", "streambus_migrate"]
APPLICATION_MODULES = ["errors", "testing", "dual_write"]

METRIC_PAGES = ["/metrics", "/metrics/detail", "/metrics/kafka"]
ROUTES = [
    *METRIC_PAGES,
    *["/v1/openapi.json", "/v1/topics/t/records", "/v1/topics/keys/latest?key=key"],
    *["/", "/console/", "/health", "/health/live", "/health/ready", "/health/started"],
    *["/subjects", "/subjects/t-value/versions", "/subjects/t-value/versions/1", "/schemas"],
    *[
        "/schemas/ids/1",
        "/schemas/ids/1/subjects",
        "/schemas/types",
        "/config",
        "/mode",
        "/contexts",
    ],
]
JSON_COMMANDS = [
    *(f"topic {words}" for words in ("list", "describe t", "offsets t")),
    *(f"cluster {word}" for word in ("info", "health", "members", "settings", "upgrade")),
    *(f"group {words}" for words in ("list", "describe g", "offsets g", "describe q", "redrive q")),
    "group jobs q",
    "tier status",
    *("connect check connect.toml", "connect status connect.toml"),
    "connect reset connect.toml out --to latest --dry-run",
    *("schema list", "schema show t-value", "transaction list", "link list"),
    *("consume t --exit", "get keys key", "bench --records 5 --sends 2"),
]
JSON_TYPES = {bool: "boolean", int: "number", float: "number", str: "string", list: "array"}
WAIT_S_MAX = 120

_HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def public_modules():
    """Each root, the libraries' public submodules, and the applications' documented ones."""
    for package in LIBRARIES + APPLICATIONS:
        root = importlib.import_module(package)
        yield root
        for found in pkgutil.iter_modules(root.__path__):
            is_public = package in LIBRARIES or found.name in APPLICATION_MODULES
            if is_public and not found.name.startswith("_"):
                yield importlib.import_module(f"{package}.{found.name}")


def constructor(kind):
    """A class's parameters as (name, kind, has a default)."""
    try:
        parameters = inspect.signature(kind).parameters.values()
    except ValueError:  # inherited from a built-in class
        return None
    return [(each.name, each.kind.name, each.default is not each.empty) for each in parameters]


def described(thing):
    """The facts about an object that are only visible at run time. Griffe adds the rest."""
    entry = {"facts": []}
    is_defined = inspect.isclass(thing) or inspect.isfunction(thing)
    if not (is_defined and thing.__module__.startswith("streambus_")):
        return entry
    entry["source"] = f"{thing.__module__}.{thing.__qualname__}"
    if not inspect.isclass(thing):
        return entry
    if issubclass(thing, enum.Enum):
        entry["facts"] += [f"{key}={x.value}" for key, x in thing.__members__.items()]
    else:
        entry["constructor"] = constructor(thing)
    if issubclass(thing, BaseException):
        entry["facts"] += [f"is {base.__name__}" for base in thing.__mro__[1:-3]]
    if issubclass(thing, tuple):
        entry["facts"] += [f"{name}[{at}]" for at, name in enumerate(thing._fields)]
    if dataclasses.is_dataclass(thing):
        entry["facts"].append("is dataclass")
    return entry


def python_names():
    """Each public name with its facts."""
    found = {}
    for module in public_modules():
        own = [
            name
            for name, thing in vars(module).items()
            if name[0] != "_" and getattr(thing, "__module__", "") == module.__name__
        ]
        for name in getattr(module, "__all__", own):
            found[f"{module.__name__}.{name}"] = described(getattr(module, name))
    return found


def chosen_names(paths):
    """The facts of each path that names an existing module, or a global of a module."""
    found = {}
    for path in paths:
        with contextlib.suppress(ImportError, AttributeError):
            parent = path.rpartition(".")[0]
            if not parent or inspect.ismodule(pkgutil.resolve_name(parent)):
                found[path] = described(pkgutil.resolve_name(path))
    return found


def settings():
    """The settings that the broker and topics accept."""
    from streambus_broker import BrokerConfig, TopicSettings

    tables = {"broker": BrokerConfig, "topic": TopicSettings}
    return {name: list(inspect.signature(table).parameters) for name, table in tables.items()}


def streambus(*words):
    """Run a command in this process, which saves starting Python; return its output, or None."""
    main = distribution("streambus-client").entry_points["streambus"].load()
    with tempfile.TemporaryFile("w+") as output:
        code = 0
        with contextlib.redirect_stdout(output):
            try:
                main(list(words))
            except SystemExit as stop:
                code = stop.code
        output.seek(0)
        return None if code else output.read()


def commands(words=()):
    """The flags of a command and of all commands below it, as the help pages list them."""
    page = streambus(*words, "--help")
    if page is None:
        return {}
    flags = []
    for line in re.findall(r"(?m)^ {2,4}(-\S+(?: \S+)*)", page):  # up to the gap before the help
        flags += re.findall(r"(?:^|[,/] )(--?\w[\w-]*)", line)
    found = {" ".join(("streambus", *words)): flags}
    section = page.partition("Commands:\n")[2].partition("\n\n")[0]
    listed = re.findall(r"(?m)^ {2,4}([a-z][\w-]*)(?:  |$)", section)
    for choices in re.findall(r"\{([\w,-]+)\} \.\.\.", page):  # argparse's own layout
        listed += choices.split(",")
    for name in listed:
        found |= commands((*words, name))
    return found


def json_keys(value, path=""):
    """Each path in a JSON value, and its type unless it is null."""
    if path:
        yield path
    if isinstance(value, dict):
        for key, item in value.items():
            yield from json_keys(item, f"{path}.{key}")
    elif value is not None and path != ".brokers[].commit":  # null in an editable install
        yield f"{path}:{JSON_TYPES[type(value)]}"
        for item in value if isinstance(value, list) else ():
            yield from json_keys(item, f"{path}[]")


def metrics(page):
    """Each metric on a page with its type and labels. Without samples its labels are unknown."""
    found = {}
    for block in page.split("# TYPE ")[1:]:
        (name, kind), *lines = (line.split(" ", 1) for line in block.splitlines())
        samples = [" ".join(line) for line in lines if line[0] != "#"]
        labels = re.findall(r'[{,](\w+)="', " ".join(samples)) if samples else ["*"]
        found[name] = [f"is {kind}", *(f"label {label}" for label in labels)]
    return found


def request(url, body=None):
    """The response's text; None unless it is a success."""
    headers = {"Content-Type": "application/json"}
    try:
        with _HTTP.open(urllib.request.Request(url, body, headers), timeout=WAIT_S_MAX) as response:
            return response.read().decode()
    except urllib.error.HTTPError as error:
        error.close()
    except urllib.error.URLError:
        pass
    return None


@contextlib.contextmanager
def broker():
    """Run a cluster of one broker; give its address and the URL of its HTTP port."""
    with socket.create_server(("127.0.0.1", 0)) as a, socket.create_server(("127.0.0.1", 0)) as b:
        address, http = (f"127.0.0.1:{each.getsockname()[1]}" for each in (a, b))
    command = [str(Path(sys.executable).with_name("streambus")), "serve", "--data-dir", "data"]
    command += ["--listen", address, "--http", http, "--voters", f"1@{address}", "--node-id", "1"]
    command += ["--http-api"] if "http_api" in settings()["broker"] else []
    with subprocess.Popen(command, stdout=sys.stderr) as process:
        try:
            deadline = time.monotonic() + WAIT_S_MAX
            while request(f"http://{http}/health/ready") is None:
                assert process.poll() is None, "the broker ended"
                assert time.monotonic() < deadline, "the broker is not ready"
                time.sleep(0.05)
            yield address, f"http://{http}"
        finally:
            process.kill()


def use(address, url):
    """Give commands and metrics something to show, as far as the release has the features."""
    from streambus_client import Admin, Consumer, Producer

    with Admin(address) as admin, Producer(address) as producer:
        admin.create_topic("t")
        producer.send("t", b"value", key=b"key", headers=[("header", b"value")])
        if hasattr(sys.modules["streambus_client"], "Lookup"):
            admin.create_topic("keys", config={"key_index": True})
            producer.send("keys", b"value", key=b"key", headers=[("header", b"value")])
        if hasattr(admin, "create_queue"):
            admin.create_queue("q", "t")
        if hasattr(admin, "start_tiering"):
            Path("tier").mkdir()
            admin.start_tiering(str(Path("tier").absolute()))
            admin.alter_topic("t", config={"local_retention_ms": 3_600_000})
    if "group" in inspect.signature(Consumer).parameters:
        with Consumer(address, "t", group="g", start="earliest") as consumer:
            assert consumer.poll(timeout=WAIT_S_MAX)
            consumer.commit()
    Path("connect.toml").write_text('[sinks.out]\ntype = "discard:Sink"\ntopics = ["t", "missing"]')
    Path("discard.py").write_text(
        "from streambus_connect import RecordSink\nclass Sink(RecordSink): handle = id"
    )
    request(f"{url}/subjects/t-value/versions", json.dumps({"schema": '"string"'}).encode())


def outputs():
    """Routes, metrics and the JSON of commands, from a running broker."""
    found = {"routes": {}, "metrics": {}, "json": {}}
    with broker() as (address, url):
        use(address, url)
        for command in JSON_COMMANDS:
            text = streambus(*command.split(), "--output", "json", "--brokers", address)
            if text is not None:
                with contextlib.suppress(ValueError):
                    found["json"][command] = list(json_keys(json.loads(text)))
        for route in ROUTES:
            text = request(url + route)
            if text is None:
                continue
            is_json = text.startswith(("{", "["))
            found["routes"][route] = list(json_keys(json.loads(text))) if is_json else []
            if route in METRIC_PAGES:
                found["metrics"] |= {f"{route} {name}": x for name, x in metrics(text).items()}
    return found


if __name__ == "__main__" and sys.argv[1:]:
    json.dump({"python": chosen_names(sys.argv[1:])}, sys.stdout)
elif __name__ == "__main__":
    surface = {"python": python_names(), "settings": settings(), "commands": commands()}
    json.dump(surface | outputs(), sys.stdout)
