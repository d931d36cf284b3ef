"""Values of PostgreSQL's types: the type, the input, and the default encoding if it differs."""

from psycopg.sql import quote

SETUP = """
    create extension hstore; create type mood as enum ('sad', 'ok');
    create domain price as numeric(8, 2); create domain prices as price[];
    create type pair as (a int, b text)
"""
COMMON = [
    ("bool", "t", True),
    ("int2", "-32768", -32768),
    ("int4", "7", 7),
    ("int8", "9223372036854775807", 2**63 - 1),
    ("oid", "4294967295", 2**32 - 1),
    ("real", "0.1", 0.1),
    ("float8", "0.30000000000000004", 0.1 + 0.2),
    ("float8", "NaN"),
    ("real", "-Infinity"),
    ("numeric", "123456789012345678901234567890.0123456789"),
    ("numeric", "1.50"),
    ("numeric", "100"),
    ("numeric", "100.0"),
    ("numeric", "0.00"),
    ("numeric(8,2)", "-1.28"),
    ("numeric(5)", "128"),
    ("price", "3.5", "3.50"),
    ("money", "1234.5", "1234.50"),
    ("text", 'a\t"b"\\N\n\r\x1f\b é😀'),
    ("varchar(9)", ""),
    ("char(3)", "a", "a  "),
    ("bytea", "\\x00ff", "AP8="),
    ("json", '{"a":  1}'),
    ("jsonb", "null"),
    ("hstore", 'a=>"x\\"", b=>NULL', '{"a":"x\\"","b":null}'),
    ("xml", "<a/>"),
    ("uuid", "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"),
    ("mood", "ok"),
    ("date", "2024-02-29", "2024-02-29Z"),
    ("date", "0044-03-15 BC", "-0043-03-15Z"),
    ("time", "12:30:00.5", "12:30:00.5Z"),
    ("time(3)", "12:30", "12:30:00Z"),
    ("timetz", "12:30:00.5+00", "12:30:00.5Z"),
    ("timestamp", "1969-12-31 23:59:59.5", "1969-12-31T23:59:59.5Z"),
    ("timestamp(3)", "2024-02-29 12:30", "2024-02-29T12:30:00Z"),
    ("timestamptz", "2024-02-29 12:30:00.5+02", "2024-02-29T10:30:00.500000Z"),
    ("timestamptz(3)", "2024-02-29 12:30+00", "2024-02-29T12:30:00.000Z"),
    ("timestamptz(0)", "2024-02-29 12:30+00", "2024-02-29T12:30:00Z"),
    ("timestamptz", "2024-02-29T12:30:00.123456Z"),
    ("timestamptz", "-infinity"),
    ("interval", "1 year 2 mons -3 days 04:05:06.5", "P1Y2M-3DT4H5M6.5S"),
    ("interval", "-5 min", "P0Y0M0DT0H-5M0S"),
    ("bit(1)", "1", True),
    ("bit(10)", "0000000101"),
    ("varbit", "1000000101"),
    ("point", "(1,2)", {"x": 1, "y": 2, "wkb": "AQEAAAAAAAAAAADwPwAAAAAAAABA", "srid": None}),
    ("inet", "192.0.2.1"),
    ("cidr", "192.0.2.0/24"),
    ("macaddr", "08:00:2b:01:02:03"),
    ("macaddr8", "08:00:2b:01:02:03:04:05"),
    ("int4range", "[1,5)"),
    ("daterange", "empty"),
    ("tsrange", '["2024-01-01 00:00:00",)'),
    ("int[]", "{1,NULL}", [1, None]),
    ("text[]", '{"NULL",NULL,"","a,\\"{\\\\"}', ["NULL", None, "", 'a,"{\\']),
    ("numeric(4,1)[]", "{1.5}", ["1.5"]),
    ("date[]", "{2024-02-29}", ["2024-02-29Z"]),
    ("uuid[]", "{}", []),
    ("tsvector", "'a':1"),
]
"""Debezium encodes these in all its modes."""
LOSSY = [
    ("timestamp", "infinity"),
    ("timestamp", "-infinity"),
    ("timestamp(3)", "infinity"),
    ("timetz", "01:30:00+05:00"),
]
"""Debezium's `isostring` mode alters these, and ours does not."""
OTHER = [
    *LOSSY,
    ("mood[]", "{ok,NULL}", ["ok", None]),
    ("numeric", "NaN", "NAN"),
    ("numeric", "-Infinity", "NEGATIVE_INFINITY"),
    ("money", "-92233720368547758.08"),
    ("date", "infinity"),
    ("date", "5874897-12-31", "+5874897-12-31Z"),
    ("timestamp", "0001-02-29 00:00 BC", "0000-02-29T00:00:00Z"),
    ("timestamptz", "0044-03-15 12:00+00 BC", "-0043-03-15T12:00:00.000000Z"),
    ("time", "24:00", "24:00:00Z"),
    ("timetz", "12:00:00-00:00:30"),
    ("text", "\\N"),
    ("int[]", "{{1,2},{3,4}}", [[1, 2], [3, 4]]),
    ("int[]", "[0:1]={7,8}"),
    ("bytea[]", '{"\\\\x00ff"}', ["AP8="]),
    ("box[]", "{(1,1),(0,0);(2,2),(0,0)}", ["(1,1),(0,0)", "(2,2),(0,0)"]),
    ("prices", "{1}", ["1.00"]),
    ("pair", '(1,"a b")'),
    ("tstzrange", '["2024-01-01 00:00:00+00",infinity)'),
    ("int4multirange", "{[1,2),[5,7)}"),
    ("line", "{1,2,3}"),
    ("lseg", "[(0,0),(1,1)]"),
    ("path", "[(0,0),(1,1)]"),
    ("polygon", "((0,0),(1,1),(1,0))"),
    ("circle", "<(0,0),1>"),
    ("tsquery", "'a' & 'b'"),
    ("jsonpath", '$."a"'),
    ("pg_lsn", "16/B374D848"),
    ("pg_snapshot", "10:20:14"),
    ("xid8", "5"),
    ("tid", "(0,1)"),
    ("regtype", "public.mood"),
    ("int2vector", "1 2"),
    ("name", "n"),
    ('"char"', "c"),
]


def create(samples):
    columns = ", ".join(f"c{n} {each[0]}" for n, each in enumerate(samples))
    return f"{SETUP}; create table t (id serial primary key, {columns})"


def insert(samples):
    return f"insert into t values (default, {', '.join(quote(each[1]) for each in samples)})"
