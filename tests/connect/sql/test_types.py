"""PostgreSQL to a topic to PostgreSQL, for every built-in type: equal or refused."""

import struct
from decimal import Decimal
from random import Random

import psycopg
import pytest

from tests.support.slices import full_only

TEXTS = ["", " ", "NULL", "a\"b\\c,{d};\n\t'é😀", "null"]
FLOATS = ["0", "-0", "NaN", "Infinity", "-Infinity", "0.1", "1e-45", "3.4028235e38", "16777216"]
DAYS = ["2024-02-29", "0001-01-01", "0001-12-31 BC", "4713-01-01 BC", "10000-01-01", "-infinity"]
STAMPS = [*DAYS, "infinity", "1969-12-31 23:59:59.999999", "294276-12-31 23:59:59"]
RANGES = {"int4 int8": "[1,5)", "num": "(1.10,)", "date ts tstz": "[2024-01-01,infinity)"}
VALUES = {
    "bool": ["t", "f"],
    "int2": ["-32768", "32767"],
    "int4": ["-2147483648"],
    "int8": ["-9223372036854775808", "9223372036854775807"],
    "oid xid cid xid8": ["0", "4294967295"],
    "float4": FLOATS,
    "float8": [*FLOATS, "5e-324", "1.7976931348623157e308", "0.30000000000000004", "1e23"],
    "numeric": ["0.000", "-1.10", "1e5000", "1e-5000", "NaN", "Infinity", "-Infinity"],
    "numeric(40,2)": ["-0.01", "9" * 38, "NaN"],
    "money": ["-92233720368547758.08", "1234.5"],
    "text varchar bpchar name refcursor char(20) varchar(20) citext": TEXTS,
    '"char"': ["", "a", "\\"],
    "bytea": ["", "\\x00ff"],
    "bit": ["0", "1"],
    "bit(10)": ["0000000000", "0100000001"],
    "varbit": ["", "0", "0010"],
    "date": [*DAYS, "5874897-12-31"],
    "timestamp timestamptz timestamp(3)": STAMPS,
    "time time(3)": ["00:00", "24:00", "23:59:59.999999"],
    "timetz": ["00:00+00", "24:00-15:59", "10:00:00.5+05:30:15"],
    "interval": ["0", "-0.000001 s", "1 year -2 days 3.5 s", "178000000 years", "2000000000 h"],
    "json jsonb": ["null", '"a"', '{"b": 1.10,  "b": [1e400]}', '"null"', "[]"],
    "jsonpath": ['$.a[*] ? (@ > 1 && @ == "x")'],
    "xml": ["<a b='1'>é</a>", "text"],
    "uuid": ["00000000-0000-0000-0000-0000000000ff"],
    "inet cidr": ["127.0.0.0/8", "::1"],
    "macaddr macaddr8": ["08:00:2b:01:02:03"],
    "point": ["(0.1,-0)", "(NaN,Infinity)"],
    "line lseg box path polygon": ["(0.1,2),(3,4)"],
    "circle": ["<(1,2),0.1>"],
    "tsvector": ["", "a:1A 'b c'"],
    "tsquery": ["a & !b:*"],
    "tid": ["(1,2)"],
    "pg_lsn": ["FFFFFFFF/1"],
    "pg_snapshot txid_snapshot": ["10:20:14"],
    "int2vector oidvector": ["1 2"],
    "aclitem": ["postgres=r/postgres"],
    "regclass regtype": ["pg_class"],
    "regcollation": ['"C"'],
    "regconfig regdictionary": ["simple"],
    "regnamespace": ["public"],
    "regoper": ["||/"],
    "regoperator": ["+(integer,integer)"],
    "regproc": ["now"],
    "regprocedure": ["now()"],
    "regrole": ["postgres"],
    "hstore": ["", 'a=>NULL, "b\\"c"=>"NULL"'],
    "mood": ["so so"],
    "pair": ['(1,"a b")', "(,)"],
    "mixed": ['(1.5,"2024-01-01 10:00+02",1 day,"{0.1}",1000,"\\\\x00","[2024-01-01,)")'],
    "blob": ["\\x00"],
    **{f"{n}range": ["empty", v] for names, v in RANGES.items() for n in names.split()},
    **{f"{n}multirange": ["{}", f"{{{v}}}"] for names, v in RANGES.items() for n in names.split()},
}
TYPES = {kind: values for kinds, values in VALUES.items() for kind in kinds.split()}
SETUP = """
create extension hstore; create extension citext; create type mood as enum ('so so');
create type pair as (a int, b text); create domain blob as bytea; create schema copy;
create type mixed as
    (a numeric(5,2), b timestamptz, c interval, d real[], e money, f bytea, g tsrange)
"""
# Types without an array type, and gtsvector, accept no input.
BUILT_IN = """
select typname from pg_type where typnamespace = 'pg_catalog'::regnamespace
and typtype in ('b', 'r', 'm') and typarray <> 0 and typname <> 'gtsvector'
and oid not in (select atttypid from pg_attribute where attrelid = 't'::regclass)
"""
DEBEZIUM = {"decimals": "precise", "times": "adaptive", "key_schemas": True, "value_schemas": True}
NOT_IN_DEBEZIUM = {
    "numeric": ["NaN", "Infinity", "-Infinity"],
    "numeric(40,2)": ["NaN"],
    "date": ["-infinity"],
    "timestamp": STAMPS[-1:],
}


def fill(connection):
    """Write a row for each value, and two for each type's arrays. Return their labels."""
    columns = [f"v{n} {kind}, a{n} {kind}[]" for n, kind in enumerate(TYPES)]
    connection.execute(f"{SETUP}; create table t (id int primary key, {', '.join(columns)})")
    connection.execute("create table copy.t (like t including all)")
    labels = []
    for n, (kind, values) in enumerate(TYPES.items()):
        rows = [(each, f"$1::{kind}, array[$1::{kind}, null]::{kind}[]") for each in values]
        rows.append(("matrix", f"null, array_fill($1::{kind}, '{{2,2}}')"))
        rows.append(("bounds", f"null, array_fill($1::{kind}, '{{1}}', '{{0}}')"))
        rows.append(("no items", f"$1::{kind}, '{{}}'"))
        for label, row in rows:
            literal = psycopg.sql.quote(label if label in values else values[0])
            row_sql = row.replace("$1", literal)
            connection.execute(f"insert into t (id, v{n}, a{n}) values ({len(labels)}, {row_sql})")
            labels.append((kind, label))
    return labels


@pytest.mark.parametrize("encoding", [{}, DEBEZIUM], ids=["default", "debezium"])
def test_every_type_arrives_equal_or_is_refused(pipeline, database, encoding):
    """xataio/pgstream#451: infinite timestamps. cockroachdb/replicator#328: JSON's null."""
    with psycopg.connect(database.url) as connection:
        labels = fill(connection)
    assert database.execute(BUILT_IN) == []
    common = {"url": database.url, "dead_letters": "dead"}
    pipeline.start(pipeline.source(type="postgres", tables=["public.t"], **common, **encoding))
    refused = {
        (kind, label)
        for kind, label in labels
        if encoding and label in ("matrix", "bounds", *NOT_IN_DEBEZIUM.get(kind, ()))
    }
    refused.add(("money", "bounds"))  # its text has the source's currency symbols
    pipeline.records("in.public.t", 1)
    file = pipeline.sink(type="sql", topics=["in.public.t"], table="copy.t", mode="cdc", **common)
    sink = pipeline.start(file)
    sink.wait(lambda: sink.status.records + len(pipeline.records("dead")) >= len(labels))
    rows = database.execute("select id, a::text = b::text from t a join copy.t b using (id)")
    # Debezium's encoding has no offsets: it converts these times to UTC.
    in_utc = {("timetz", each) for each in TYPES["timetz"][1:] if encoding}
    # It also removes a number's trailing zeros.
    trimmed = {("numeric", each) for each in ("0.000", "-1.10", "no items") if encoding}
    assert {labels[n] for n, is_equal in rows if not is_equal} == in_utc | trimmed
    time, number = map(list(TYPES).index, ("timetz", "numeric"))
    utc = f"select id, v{time} at time zone 'UTC', v{number}, a{number} from"
    assert database.execute(f"{utc} copy.t except {utc} t") == []
    assert set(labels) - {labels[n] for n, _ in rows} == refused


@pytest.mark.parametrize("has_key", [True, pytest.param(False, marks=full_only)])
def test_every_type_survives_updates_and_deletes(pipeline, database, has_key):
    with psycopg.connect(database.url) as connection:
        labels = fill(connection)
    database.execute(f"delete from t where id = {labels.index(('money', 'bounds'))}")
    if not has_key:
        database.execute("alter table t drop constraint t_pkey, replica identity full")
        database.execute("alter table copy.t drop constraint t_pkey")
    pipeline.start(pipeline.source(type="postgres", tables=["public.t"], url=database.url))
    pipeline.records("in.public.t", 1)
    settings = {"topics": ["in.public.t"], "table": "copy.t", "mode": "cdc"}
    sink = pipeline.start(pipeline.sink(type="sql", url=database.url, **settings))
    sink.wait_for_records(len(labels) - 1)
    shifted = ", ".join(f"v{n} = o.v{n}, a{n} = o.a{n}" for n in range(len(TYPES)))
    database.execute(f"update t set {shifted} from t o where o.id = t.id + 1")
    database.execute("delete from t where id % 9 = 0")
    expected = database.execute("select t::text from t order by id")
    sink.wait(lambda: database.execute("select t::text from copy.t t order by id") == expected)


def test_numeric_intervals_and_binary_bits(pipeline, database):
    database.execute("""create table t (id serial primary key, a interval, b bit(10), c varbit);
        create table u (like t including all);
        insert into t (a, b, c) values
            ('0', '0000000000', null), ('-0.000001 s', '1000000001', null),
            ('-25:00:01.5', '0000000001', null), ('20000000:00:00.000001', null, null),
            (null, null, '0010')""")
    settings = DEBEZIUM | {"intervals": "numeric", "bits": "bytes"}
    common = {"url": database.url, "dead_letters": "dead"}
    pipeline.start(pipeline.source(type="postgres", tables=["public.t"], **common, **settings))
    pipeline.records("in.public.t", 5)
    file = pipeline.sink(type="sql", topics=["in.public.t"], table="u", mode="cdc", **common)
    pipeline.start(file).wait_for_records(4)
    assert len(pipeline.records("dead", 1)) == 1  # bytes do not tell a varbit's length
    assert database.execute("select id from (table t except table u) lost") == [(5,)]


def test_every_printed_float_is_accepted(target):
    random = Random(0)
    numbers = [struct.unpack("<f", random.randbytes(4))[0] for _ in range(5000)]
    numbers += [2.0**each for each in range(-149, 128)]
    literal = ",".join(str(each) for each in numbers if Decimal(each).is_finite())
    printed = target.sql(f"select v::text, v::float8::text from unnest('{{{literal}}}'::real[]) v")
    target.open("a real, b float8")
    target.write(*({"a": Decimal(a), "b": Decimal(b)} for a, b in printed))
    assert sorted(target.sql("select a::text, b::text from t")) == sorted(printed)
