"""Both sinks on moto and on SeaweedFS, behind a proxy that makes faults."""

import socket
from contextlib import suppress
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import pytest
import tomli_w
from obstore.store import LocalStore, from_url

from streambus_connect import Position
from streambus_connect._runtime.positions import positions_after
from streambus_connect.errors import ConfigError, ConflictError, FatalError, OutageError
from tests.broker.object_stores import FAULTS, bucket
from tests.broker.seaweedfs import seaweedfs
from tests.connect.lake.lakes import WHERE, Lake, batch, ids

pytestmark = pytest.mark.parametrize("kind", ["parquet", "delta"])


@pytest.fixture(scope="module")
def seaweedfs_port(tmp_path_factory):
    with seaweedfs(tmp_path_factory.mktemp("seaweedfs")) as port:
        yield port


@pytest.fixture
def proxy(request, tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    is_real = getattr(request, "param", "") == "seaweedfs"
    port = request.getfixturevalue("seaweedfs_port") if is_real else 0
    with bucket("s3", tmp_path, monkeypatch, port) as running:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{running.server_port}")
        yield running


def read(proxy, kind):
    """Download first: Delta's query holds the GIL, which the proxy needs."""
    store = from_url(proxy.url, client_options={"allow_http": True})
    with TemporaryDirectory() as folder:
        copy = Lake(Path(folder), kind)
        for each in store.list("t").collect():
            LocalStore(copy.root, mkdir=True).put(each["path"], store.get(each["path"]).bytes())
        return copy.rows()


@pytest.mark.parametrize("proxy", ["moto", "seaweedfs"], indirect=True)
def test_lost_requests_and_responses_leave_each_record_once(proxy, tmp_path, kind):
    lake, random = Lake(tmp_path, kind, path=proxy.url + "/{topic}"), Random(0)
    assert not list(lake.sink().check([]))
    proxy.choose = lambda: random.choice(FAULTS) if random.random() < 0.12 else ""
    for _ in range(100):
        with suppress(ConflictError, OutageError):
            sink = lake.sink()
            old = sink.positions([WHERE])
            sink.recover([WHERE])
            if (at := old.get(WHERE, Position(0)).offset) == 5:
                break
            batches = [batch([{"id": at}], at)]
            sink.write(batches, old, positions_after(batches))
    proxy.choose = str
    assert read(proxy, kind) == ids(5)


def test_requests_of_a_flush_do_not_grow_with_partitions_times_commits(proxy, tmp_path, kind):
    sink, old, counts = Lake(tmp_path, kind, path=proxy.url + "/{topic}").sink(), {}, []
    for offset in range(4):
        requests = []
        proxy.choose = lambda seen=requests: seen.append(1) or ""
        batches = [batch(ids(1), offset, partition=each) for each in range(4)]
        sink.write(batches, old, old := positions_after(batches))
        counts.append(len(requests))
    assert counts[3] - counts[2] <= 3, counts


def test_store_that_ignores_create_if_absent_is_refused(proxy, tmp_path, kind):
    proxy.choose = lambda: "condition ignored"
    with pytest.raises(FatalError, match="ignores create-if-absent"):
        Lake(tmp_path, kind, path=proxy.url + "/{topic}").write({"id": 0})
    assert read(proxy, kind) == []
    proxy.choose = lambda: ""
    Lake(tmp_path, kind, path=proxy.url + "/{topic}").write({"id": 0})
    assert len(read(proxy, kind)) == 1


def test_unknown_storage_option_is_named(proxy, tmp_path, kind):
    with pytest.raises(ConfigError, match="colour"):
        Lake(tmp_path, kind, path=proxy.url, storage_options={"colour": "x"}).write({"id": 0})


def test_endpoint_without_a_permitted_scheme_is_named(proxy, tmp_path, kind):
    for options in ({"endpoint": f"127.0.0.1:{proxy.server_port}"}, {"allow_http": False}):
        with pytest.raises(ConfigError, match="allow_http = true"):
            Lake(tmp_path, kind, path=proxy.url, storage_options=options).write({"id": 0})


@pytest.mark.parametrize("proxy", ["seaweedfs"], indirect=True)
def test_refused_login_is_an_outage(proxy, tmp_path, kind):
    lake = Lake(tmp_path, kind, path=proxy.url, storage_options={"secret_access_key": "wrong"})
    [finding] = lake.sink().check([])
    assert "SignatureDoesNotMatch" in finding.problem
    with pytest.raises(OutageError, match="SignatureDoesNotMatch"):
        lake.write({"id": 0})
    lake = Lake(tmp_path, kind, path=proxy.url, storage_options={"access_key_id": "reader"})
    with pytest.raises(OutageError, match="AccessDenied"):
        lake.write({"id": 0})


def test_silent_store_is_an_outage(proxy, tmp_path, monkeypatch, kind):
    lake = Lake(tmp_path, kind, path=proxy.url, storage_options={"timeout": "50ms"})
    with socket.create_server(("127.0.0.1", 0)) as silent:
        for name in ("AWS_ENDPOINT", "AWS_ENDPOINT_URL"):
            monkeypatch.setenv(name, f"http://127.0.0.1:{silent.getsockname()[1]}")
        with pytest.raises(OutageError, match="cannot use s3://bucket"):
            lake.write({"id": 0})


def test_storage_options_replace_the_environment(proxy, tmp_path, monkeypatch, kind):
    options = {"endpoint": f"http://127.0.0.1:{proxy.server_port}", "allow_http": True}
    with monkeypatch.context() as patch:
        patch.delenv("AWS_ALLOW_HTTP")
        for name in ("AWS_ENDPOINT", "AWS_ENDPOINT_URL"):
            patch.setenv(name, options["endpoint"] + "/missing")
        Lake(tmp_path, kind, path=proxy.url + "/{topic}", storage_options=options).write({"id": 0})
    assert read(proxy, kind) == ids(1)


@pytest.mark.parametrize("inherited", [None, "inherited"])
def test_stores_file_supplies_and_renews_credentials(proxy, tmp_path, monkeypatch, kind, inherited):
    file, signed, relay = tmp_path / "stores.toml", set(), proxy.RequestHandlerClass

    class Recording(relay):
        def end_headers(self):
            key, _, region, *_ = self.headers["authorization"].partition("=")[2].split("/")
            signed.add((key, region, self.headers["x-amz-security-token"] or None))
            super().end_headers()

    proxy.RequestHandlerClass = Recording
    monkeypatch.setenv("STREAMBUS_STORES", str(file))
    monkeypatch.delenv("AWS_SESSION_TOKEN", raising=False)
    if inherited:
        monkeypatch.setenv("AWS_SESSION_TOKEN", inherited)
    monkeypatch.setattr("streambus_client.stores.clients._RELOAD_S", 0)
    options = {"allow_invalid_certificates": True}
    sink = Lake(tmp_path, kind, path=proxy.url + "/{topic}", storage_options=options).sink()
    for at, (key, token) in enumerate([("old", "temporary"), ("new", None)]):
        table = {"region": "eu-west-1", "access_key_id": key, "secret_access_key": "x"}
        file.write_text(tomli_w.dumps({proxy.url: table | ({"token": token} if token else {})}))
        signed.clear()
        batches = [batch([{"id": at}], at)]
        sink.write(batches, sink.positions([WHERE]), positions_after(batches))
        assert signed == {(key, "eu-west-1", token)}
    signed.clear()
    assert read(proxy, kind) == ids(2)
    assert signed == {("x", "us-east-1", inherited)}  # other stores keep the environment


def test_defective_stores_file_is_an_outage_in_later_attempts(proxy, tmp_path, monkeypatch, kind):
    file, table = tmp_path / "stores.toml", tomli_w.dumps({proxy.url: {"region": "us-east-1"}})
    monkeypatch.setenv("STREAMBUS_STORES", str(file))
    lake = Lake(tmp_path, kind, path=proxy.url + "/{topic}")
    file.write_text(table)
    lake.sink().positions([WHERE])
    for text, problem in (("", "no longer has a table"), (table[:-5], "is not TOML")):
        file.write_text(text)
        with pytest.raises(OutageError, match=problem):
            lake.sink().positions([WHERE])
