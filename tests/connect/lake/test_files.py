import gzip
import shutil
import tracemalloc

import duckdb
import polars as pl
import pyarrow.dataset
import pytest

from streambus_connect._files.log import Log
from streambus_connect._lake.store import STATE, Folder
from streambus_connect.errors import ConflictError, FatalError, InvalidRecordError
from tests.connect.lake.lakes import WHERE, Lake, batch, ids

DAY_MS = 86_400_000


def query(statement):
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
        return database.sql(statement).fetchall()


@pytest.mark.parametrize(
    ("kind", "compression"),
    [("parquet", "zstd"), ("jsonl", "none"), ("jsonl", "gzip")],
)
def test_engines_read_a_plain_glob(tmp_path, kind, compression):
    lake, name = Lake(tmp_path, kind, compression=compression, date_folders="%Y/%m"), 'a.b "c"'
    lake.write({"id": 0, name: 0.5})
    lake.write(None)
    lake.write(b'{\n"id": 1}', partition=1, times_ms=[40 * DAY_MS])
    glob = f"{lake.root}/**/*{''.join(lake.files()[0].suffixes)}"
    expected = [{"id": 0, name: 0.5}, {"id": 1, name: None}]
    assert query(f"from '{glob}'") == [(0, 0.5), (1, None)]
    assert (pl.read_parquet if kind == "parquet" else pl.read_ndjson)(glob).to_dicts() == expected
    dataset = pyarrow.dataset.dataset(lake.root, format=kind.removesuffix("l"))
    assert dataset.to_table().to_pylist() == expected


def test_engines_read_added_columns_as_documented(tmp_path):
    lake = Lake(tmp_path, "parquet")
    lake.write({"id": 0}, partition=1)
    lake.write({"id": 1, "new": "x"})
    glob, expected = f"{lake.root}/t/*.parquet", [(0, None), (1, "x")]
    assert query(f"from '{glob}'") == [(0,), (1,)]
    assert query(f"from read_parquet('{glob}', union_by_name=true)") == expected
    lake.write({"id": 1.5})
    frame = pl.concat(map(pl.read_parquet, lake.files()), how="diagonal_relaxed")
    assert frame.sort("id").rows() == [*expected, (1.5, None)]


def test_declared_type_replaces_the_stored_one(tmp_path):
    Lake(tmp_path, "parquet").write({"id": 1})
    lake = Lake(tmp_path, "parquet", columns={"id": "double"})
    lake.write({"id": 1.5})
    assert lake.rows() == [{"id": 1}, {"id": 1.5}]


def test_alternating_schemas_share_a_file(tmp_path):
    """confluentinc/kafka-connect-storage-cloud#66."""
    lake = Lake(tmp_path, "parquet")
    lake.write(*[{"a": 1}, {"b": "x"}] * 50)
    assert len(lake.files()) == 1
    assert lake.rows() == [{"a": 1, "b": None}, {"a": None, "b": "x"}] * 50


def test_many_date_folders_need_no_buffer_each(tmp_path):
    """confluentinc/kafka-connect-storage-cloud#177."""
    lake = Lake(tmp_path, "jsonl", date_folders="date=%Y-%m-%d")
    tracemalloc.start()
    try:
        lake.write(*ids(200), times_ms=[each % 100 * DAY_MS for each in range(200)])
        assert tracemalloc.get_traced_memory()[1] < 5_000_000
    finally:
        tracemalloc.stop()
    [file] = (lake.root / "t/date=1970-01-02").iterdir()
    assert (file.read_bytes(), len(lake.files())) == (b'{"id":1}\n{"id":101}\n', 100)
    with pytest.raises(InvalidRecordError, match="timestamp"):
        lake.write({}, times_ms=[2**62])


def test_json_lines_keep_every_digit(tmp_path):
    lake, value = Lake(tmp_path, "jsonl"), b'{"a":1.00000000000000000010,"A":%d}' % 10**50
    lake.write(value)
    assert lake.files()[0].read_bytes() == value + b"\n"


def test_lines_keep_their_bytes(tmp_path):
    lake = Lake(tmp_path, "jsonl", format="lines", compression="gzip", path="lake/{topic}/raw")
    lake.write(b"\0\xff", b"", None, b"x")
    with pytest.raises(InvalidRecordError, match="line break"):
        lake.write(b"a\nb")
    [file] = lake.root.glob("t/raw/*.txt.gz")
    assert gzip.decompress(file.read_bytes()) == b"\0\xff\n\nx\n"


def test_expired_files_stay_away_and_the_state_stays_small(tmp_path):
    lake = Lake(tmp_path, "parquet")
    for row in ids(10):
        lake.write(row)
    shutil.rmtree(lake.root / "t")
    lake.write({"id": 10})
    assert lake.sink().positions([WHERE])[WHERE].offset == 11
    assert (lake.rows(), len(lake.files(STATE))) == (ids(10, 11), 3)


def test_next_owner_publishes_a_committed_file(pipeline, tmp_path):
    lake = Lake(tmp_path, "jsonl")
    pipeline.produce("t", [b'{"id":0}'], partition=0)
    lake.root.mkdir()
    (lake.root / "t").touch()
    running = pipeline.start(lake.file)
    running.wait_for("retrying")
    assert lake.sink().positions([WHERE])[WHERE].offset == 1
    (lake.root / "t").unlink()
    assert running.wait(lake.rows) == ids(1)


@pytest.mark.parametrize("commits", [1, 5])
def test_paused_writer_publishes_nothing(tmp_path, commits):
    paused = Log(Folder(tmp_path), "log")
    for _ in range(commits):
        Log(Folder(tmp_path), "log").commit("owner")
    with pytest.raises(ConflictError):
        paused.commit("zombie", [("data", b"x")])
    Log(Folder(tmp_path), "log").commit("owner")
    assert len(list(tmp_path.rglob("*"))) == 3  # the folder and two commits


@pytest.mark.parametrize("content", [b"", b'{"version":2,"value":[1,0]}'])
def test_unreadable_state_stops_the_sink(tmp_path, content):
    lake = Lake(tmp_path, "jsonl")
    lake.write({})
    saved = (state := lake.files(STATE)[0]).read_bytes()
    state.write_bytes(content)
    with pytest.raises(FatalError, match="damaged or from a later release"):
        lake.write({})
    state.write_bytes(saved)
    lake.write({"id": 1})
    assert lake.rows() == [{}, {"id": 1}]


@pytest.mark.parametrize("kind", ["parquet", "jsonl"])
@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("date", {"date_folders": "date=%Y-%m-%d"}),
        ("Hour", {"date_folders": "day=%d/HOUR=%H"}),
        ("topic", {"path": "lake/topic={topic}"}),
        ("region", {"path": "it's/region=eu"}),
    ],
)
def test_field_that_a_folder_hides_is_reported_with_a_query(tmp_path, kind, name, settings):
    """pola-rs/polars#17222: the folder's value wins."""
    lake, batches = Lake(tmp_path, kind, **settings), [batch([{"id": 1}, {"id": 2, name: "own"}])]
    [finding], sink = lake.sink().check(batches), lake.sink()
    sink.write(batches, {}, {WHERE: (2, 0)})
    assert sink.context.warnings == [f"{finding.problem}; remedy: {finding.remedy}"]
    assert not finding.is_error
    statement = finding.remedy.split("`")[1]
    assert query(statement) == [(1, None), (2, "own")]
    assert "own" not in str(query(statement.replace(", hive_partitioning=false", "")))


@pytest.mark.parametrize("settings", [{"columns": {"day": "date"}}, {"text_column": "day"}])
def test_declared_column_that_a_folder_hides_needs_no_sample(tmp_path, settings):
    [finding] = Lake(tmp_path, "parquet", date_folders="day=%d", **settings).sink().check([])
    assert "field day" in finding.problem


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        ("parquet", {"date_folders": "region/date=%Y"}),
        ("jsonl", {"date_folders": "region/date=%Y"}),
        ("delta", {"path": "region=eu/t", "partition_by": ["_date"]}),
        ("delta", {"path": "region=eu/t", "partition_by": ["region"]}),
    ],
)
def test_folder_that_hides_no_field_is_not_reported(tmp_path, kind, settings):
    """Delta's readers take partition values from the log."""
    sink = Lake(tmp_path, kind, metadata=["date"], **settings).sink()
    batches = [batch([{"region": "us", "due": {"date": "x"}}])]
    assert not list(sink.check(batches))
    sink.write(batches, {}, {WHERE: (1, 0)})
    assert not sink.context.warnings
    if kind == "delta":
        assert pl.read_delta(str(tmp_path / "region=eu/t"))["region"].to_list() == ["us"]
