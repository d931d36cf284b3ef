import base64
import json
from decimal import Decimal
from random import Random

import pytest

from streambus_client import RecordColumns
from streambus_connect._rows.changes import change_of, merge, placeholders
from streambus_connect._rows.reader import RowReader
from streambus_connect.errors import InvalidRecordError

TOAST = "__debezium_unavailable_value"


def batches(*values, key=None):
    count = len(values)
    return [RecordColumns("t", 0, range(count), [0] * count, [key] * count, values, None)]


def test_numbers_are_exact():
    [row] = RowReader(None).values(batches(b"[0.10000000000000000001, %d, 1e999]" % 10**40))
    assert row == [Decimal("0.10000000000000000001"), 10**40, Decimal("1e999")]


def test_every_malformed_record_is_named():
    bad = [b"", b"{", b'"\xff"', b"\0\0", b"[" * 100_000, b"1e" + b"9" * 30, b'"\\ud800"']
    bad.append(b'{"schema":{"type":"struct","fields":3},"payload":{}}')
    with pytest.raises(InvalidRecordError) as caught:
        RowReader(None).values(batches(*bad, b"{}", None))
    assert list(caught.value.records) == [("t", 0, each) for each in range(len(bad))]


@pytest.mark.parametrize("sort_keys", [False, True])
@pytest.mark.parametrize(
    ("name", "value", "text"),
    [
        ("io.debezium.time.Date", -719529, "-0001-12-31Z"),
        ("io.debezium.time.Date", 2932897, "+10000-01-01Z"),
        ("io.debezium.time.MicroTimestamp", -1, "1969-12-31T23:59:59.999999Z"),
        ("io.debezium.time.Timestamp", 9223372036825200000, "infinity"),
        ("io.debezium.time.MicroTime", 86_400_000_000, "24:00:00Z"),
        ("io.debezium.time.MicroDuration", -1, "PT-0.000001S"),
        ("org.apache.kafka.connect.data.Decimal", "/w==", "-0.01"),
        ("org.apache.kafka.connect.data.Decimal", TOAST, TOAST),
        ("io.debezium.data.VariableScaleDecimal", {"scale": -2, "value": "AQ=="}, "100"),
    ],
)
def test_inline_schema_explains_encodings(name, value, text, sort_keys):
    field = {"field": "v", "type": "bytes", "name": name, "parameters": {"scale": "2"}}
    record = {"schema": {"type": "struct", "fields": [field]}, "payload": {"v": value}}
    payload = json.dumps(record, sort_keys=sort_keys).encode()
    assert RowReader(None).values(batches(payload)) == [{"v": text}]


def test_own_fields_named_schema_and_payload_stay():
    row = {"schema": "v1", "payload": {"a": 1}}
    assert RowReader(None).values(batches(json.dumps(row).encode())) == [row]


@pytest.mark.parametrize(
    ("raw", "key"), [(b"7", 7), (b"007", "007"), (b"1e3", "1e3"), (b"null", "null"), (b'"a"', "a")]
)
def test_plain_keys_keep_their_text(raw, key):
    [change] = RowReader(None).changes(batches(None, key=raw), envelopes=False)
    assert change.key == key


def test_placeholders_have_a_form_for_each_type():
    encoded = base64.b64encode(TOAST.encode()).decode()
    forms = [TOAST, encoded, [TOAST], [encoded], list(TOAST.encode()), {TOAST: TOAST}]
    forms.append(["b68a35a7-17ad-35b3-af2a-ae46edb4545a"])
    row = dict(enumerate([*forms, f"{TOAST}!", [TOAST, "b"], None, []]))
    assert placeholders(row) == list(range(len(forms)))


def test_merge_equals_applying_each_change():
    for seed in range(300):
        random = Random(seed)
        table = {0: {"id": 0, "a": -1, "b": -1}}
        expected, changes = dict(table), []
        for offset in range(8):
            key, row = random.randrange(2), {random.choice("ab"): offset}
            value = random.choice([None, dict(row), {"a": TOAST, "b": TOAST} | row])
            if value is None:
                expected.pop(key, None)
            elif value == row or key in expected:
                expected[key] = expected.get(key, {"id": key}) | row
            else:
                continue  # a source updates only rows that exist
            changes.append(change_of(("t", 0, offset), key, value, envelopes=False))
        for effect in merge(changes, ["id"]):
            key = effect.key["id"]
            if effect.deletes:
                table.pop(key, None)
            if effect.row and (key in table or not effect.is_partial):
                table[key] = table.get(key, {}) | effect.row
        assert table == expected, seed
