"""Arrow's parser either declines, or agrees with the standard library row by row."""

import itertools
import json

from hypothesis import given
from hypothesis import strategies as st

from streambus_client._frames.json_values import parse_many, parse_one
from streambus_client._frames.shapes import TEXT, UNSEEN, ListOf, finish, to_array

NAMES = st.sampled_from("abc")
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=3),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner),
    max_leaves=4,
)
OBJECTS = st.lists(st.dictionaries(NAMES, VALUES), min_size=1, max_size=4)
FRAGMENTS = [
    *(b"", b" ", b"{}", b"{}{}", b"{}\n{}", b"{},{}", b"{} null {}", b"{}}", b"{}\0}", b"null"),
    *(b'{"a":', b"1}", b'{"o":{}', b'{"a":1}}', b'{"s":"}', b'{"}', b'{"l":[{}', b"{}]}"),
    *(b'{"a":1,}', b'{"a":01}', b'{"a":1,"a":2}', b'{"a":nul}', b'{"n":nope}', b'{"a":1 2}'),
    *(b'{"s":"\xff"}', b'{"s":"\\ud800"}', b'{"s":"\n"}', b'{"f":1.}', b'{"f":0x1}', b"{}{{}"),
    *(b'{"f":9007199254740993}', b'{\n"a":\n1}\n', b'{"a":null,"a":2}', b'{"b":tr}'),
]


def check_agreement(values, shape):
    fast = parse_many(values, shape)
    if fast is not None:
        slow, wider = to_array([parse_one(each) for each in values], shape)
        assert (wider, fast.to_pylist()) == (shape, slow.to_pylist())
    return fast is not None


def holds(cell, value):
    if isinstance(cell, str) and not isinstance(value, str):
        return json.loads(cell) == value
    if isinstance(value, dict):
        return all(holds(cell[name], value.get(name)) for name in {*cell, *value})
    if isinstance(value, list):
        return len(cell) == len(value) and all(map(holds, cell, value))
    return cell == value and isinstance(cell, bool) == isinstance(value, bool)


@given(OBJECTS)
def test_inferred_shape_holds_every_value(objects):
    shape = finish(to_array(objects, {})[1])
    array, again = to_array(objects, shape)
    assert again == shape
    assert holds(array.to_pylist(), objects)


@given(OBJECTS, st.integers(1, 4), st.sampled_from([None, 1]))
def test_parsers_agree_on_valid_json(objects, seen, indent):
    values = [json.dumps(each, indent=indent).encode() for each in objects]
    check_agreement(values, to_array(objects[:seen], {})[1])


def test_broken_values_never_borrow_from_their_neighbours():
    inner = {"a": "int"}
    shape = {**inner, "f": "float", "b": "bool", "s": TEXT, "n": UNSEEN}
    shape |= {"o": inner, "l": ListOf(inner)}
    assert check_agreement([b'{"a":1}', b'{\n"s":"x\\ny"}\n', b"\0\0\0\0\1{}"], shape)
    for pair in itertools.product(FRAGMENTS, repeat=2):
        check_agreement(pair, shape)
        check_agreement([b"{}{}", *pair], shape)
