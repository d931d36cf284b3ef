"""Seeded schemas and payloads, valid and damaged, for comparing two decoders."""

import json
import math
import struct
from itertools import count

from streambus_client.inputs.framing import frame_of

_LONGS = [0, 1, -1, 86_399_999, 86_400_000, 19_000, 2_932_897, -719_163, 2**31 - 1, -(2**31)]
_LONGS += [86_399_999_999, 86_400_000_000, 1_700_000_000_123_456, 2**53 + 1, 2**63 - 1, -(2**63)]
_FLOATS = [0.0, -0.0, 0.1, 1.0, 1e22, 1e-7, 3e38, math.nan, math.inf, -math.inf]
_TEXTS = ["", "A", "é😀\n\0\x7f", "nan", "1.50", "2024-01-01", "12:00:00", "@type", "value"]
_TEXTS += ["123E4567-e89b-12d3-a456-426614174000"]
_LOGICAL = {
    "int": ["date", "time-millis", "timestamp-millis", "unknown"],
    "long": ["time-micros", "timestamp-millis", "timestamp-micros", "local-timestamp-micros"],
    "string": ["uuid"],
}
_PLAIN = ["null", "boolean", "int", "long", "float", "double", "bytes", "string"]
_JSON = [
    b"null", b"true", b"-0", b"-0.0", b"1.10", b"1E400", b"1e" + b"9" * 30, b"NaN", b"-Infinity",
    b"0.10000000000000000001", b"9" * 40, b"9" * 4300, b"-" + b"9" * 4300, b"9" * 4301, b"01",
    b'"\\ud800"', b'"\\ud83d\\ude00"', b'"\\u0000\\/"', b'"\xc3\xa9"', b'"\xff"', b'"\xed\xa0\x80"',
    b'"\t"', b'{"a":1,"b":2,"a":3.0}', b'{"schema":{"type":"int8"},"payload":1}', b"[1,]", b" 1 ",
    *(b"[" * depth + b"1.10" + b"]" * depth for depth in (98, 150, 600, 5000)),
    b"[" + b"{}," * 200 + b"[]]",
]  # fmt: skip


def varint(number):
    rest, data = number << 1 ^ number >> 63, b""
    while rest > 127:
        data += bytes([rest & 127 | 128])
        rest >>= 7
    return data + bytes([rest])


def _sized(data):
    return varint(len(data)) + data


class AvroSamples:
    def __init__(self, random):
        self._random, self._numbers = random, count()

    def schema(self, depth=0, kind=None):
        random = self._random
        nested = ["record", "union", "union", "array", "map"] * 2 * (depth < 3)
        kind = kind or random.choice([*_PLAIN, *_LOGICAL, "enum", "fixed", *nested])
        named = {"type": kind, "name": f"T{next(self._numbers)}"}
        named |= random.choice([{}, {}, {"namespace": "a.b"}, {"name": f"c.{named['name']}"}])
        decimal = {"logicalType": "decimal", "precision": 4, "scale": random.choice([0, 2])}
        match kind:
            case "record":
                names = random.sample(["a", "b", "c", "value"], random.randint(1, 4))
                fields = [{"name": each, "type": self.schema(depth + 1)} for each in names]
                defaults = {"null": {"default": None}, "long": {"default": 7}}
                return named | {"fields": [x | defaults.get(str(x["type"]), {}) for x in fields]}
            case "union":
                kinds = [*_PLAIN, "record", "record", "enum", "fixed", "array", "map"]
                chosen = random.sample(kinds, random.randint(1, 4))
                if random.random() < 0.4:
                    chosen = ["null", random.choice(kinds[1:])]
                return [self.schema(depth + 1, each) for each in chosen]
            case "array" | "map":
                inner = "items" if kind == "array" else "values"
                return {"type": kind, inner: self.schema(depth + 1)}
            case "enum":
                return (
                    named | {"symbols": ["A", "B", "nan"]} | random.choice([{}, {"default": "B"}])
                )
            case "fixed":
                return (
                    named | {"size": random.choice([1, 2, 4, 4, 4])} | random.choice([{}, decimal])
                )
            case "bytes":
                long = decimal | {"precision": 200, "scale": 120}
                return {"type": kind} | random.choice([{}, decimal, long])
        if kind in _LOGICAL and random.random() < 0.6:
            return {"type": kind, "logicalType": random.choice(_LOGICAL[kind])}
        return kind

    def value(self, schema):
        random = self._random
        if isinstance(schema, list):
            index = random.randrange(len(schema))
            return varint(index) + self.value(schema[index])
        match kind := schema if isinstance(schema, str) else schema["type"]:
            case "record":
                return b"".join(self.value(each["type"]) for each in schema["fields"])
            case "array":
                return self._block(
                    [self.value(schema["items"]) for _ in range(random.randrange(3))]
                )
            case "map":
                keys = random.sample([*_TEXTS, "a", "b"], random.randrange(3))
                return self._block(
                    [_sized(x.encode()) + self.value(schema["values"]) for x in keys]
                )
            case "enum":
                return varint(random.randrange(3))
            case "fixed":
                return random.randbytes(schema["size"])
            case "bytes":
                return _sized(random.randbytes(random.choice([0, 1, 4, 30])))
            case "string":
                return _sized(random.choice(_TEXTS).encode())
            case "int" | "long":
                return varint(random.choice(_LONGS[:10] if kind == "int" else _LONGS))
            case "float" | "double":
                return struct.pack(f"<{kind[0]}", random.choice(_FLOATS))
        return b"" if kind == "null" else bytes([random.randrange(2)])

    def _block(self, items):
        if items and self._random.random() < 0.05:  # with its size, as Java can write it
            return varint(-len(items)) + _sized(b"".join(items)) + b"\0"
        return varint(len(items)) + b"".join(items) + b"\0" if items else b"\0"


def damaged(random, data):
    at = random.randrange(len(data) + 1)
    odd = [b"\1", b"\2", b"\3", b"\x0a", b"\x80\0", b"\xff" * 11, varint(2**40), varint(2**62)]
    inserted = random.choice([*odd, random.randbytes(1)])
    return random.choice([data[:at], data + b"\0", *[data[:at] + inserted + data[at + 1 :]] * 3])


def register(admin, subject, schema, **more):
    body = {"schema": json.dumps(schema), **more}
    return frame_of(admin.schema_registry("POST", f"/subjects/{subject}/versions", body)["id"])


def avro_payloads(admin, random, schema_count):
    """Valid payloads, and damaged ones."""
    samples, valid, others = AvroSamples(random), [], []
    for number in range(schema_count):
        schema = samples.schema(kind="record" if number % 4 else None)
        frame = register(admin, f"avro{number}", schema)
        # A damaged count can declare a million nulls. On a busy machine, the client stops waiting
        # before the registry has decoded them. `extreme_payloads` has a tiny and a huge count.
        has_null_array = '"items": "null"' in json.dumps(schema)
        for _ in range(10):
            valid.append(frame + (data := samples.value(schema)))
            variants = [frame + damaged(random, data) for _ in range(2)]
            others += [] if has_null_array else variants
    return valid, others


def referring_payloads(admin, random):
    """Their schema refers to one type directly, and through another."""
    day = {"type": "int", "logicalType": "date"}
    inner = {"type": "record", "name": "x.Inner", "fields": [{"name": "a", "type": day}]}
    middle = {"type": "record", "name": "x.Middle", "fields": [{"name": "a", "type": "Inner"}]}
    outer = {"type": "record", "name": "Outer", "fields": [{"name": "u", "type": None}]}
    outer["fields"][0]["type"] = ["x.Inner", "x.Middle", {"type": "map", "values": "string"}]
    links = [{"name": f"x.{x}", "subject": f"x/{x}", "version": 1} for x in ("Inner", "Middle")]
    register(admin, "x%2FInner", inner)
    register(admin, "x%2FMiddle", middle, references=links[:1])
    frame = register(admin, "outer", outer, references=links[::-1])
    return [frame + varint(each) + varint(random.choice(_LONGS[:10])) for each in (0, 1) * 5]


def extreme_payloads(admin):
    """Unknown ids, and few bytes that declare very many or very deep values."""
    chain = {"type": "record", "name": "Link", "fields": [{"name": "n", "type": ["null", "Link"]}]}
    linked = register(admin, "linked", chain)
    nulls = register(admin, "nulls", {"type": "array", "items": "null"})
    longs = register(admin, "longs", {"type": "array", "items": "long"})
    text = register(admin, "text", "string")
    return [
        *(linked + b"\2" * depth + b"\0" for depth in (3, 500, 200_000)),
        *(nulls + varint(each) + b"\0" for each in (3, 2**62)),
        *(x + varint(each) + b"\0" for x in (longs, text) for each in (2**31, 2**62, -(2**62))),
        *(frame_of(each) + b"{}" for each in (0, 99_999, 2**32 - 1)),
        text, b"\0\0", b"", b"{}", None,
    ]  # fmt: skip


def json_payloads(admin, random):
    """Valid payloads, and unusual or damaged ones."""
    schema = {"type": "object", "properties": {"b": {"type": "string", "format": "binary"}}}
    frame = register(admin, "json", schema, schemaType="JSON")
    valid = [b'{"id":%d, "price":1.10,"b":"\xc3\xa9\\n"}' % each for each in range(20)]
    others = [*_JSON, *(b'{"v":%b}' % each for each in _JSON), b"\xef\xbb\xbf{}", b"{\0}\0"]
    others += [damaged(random, each) for each in valid * 5]
    return [frame + each for each in valid], [frame + each for each in others]
