"""Compares a value with the value that consumers will read, and names the field that differs.

A model's ``==`` cannot decide that. It may be missing or ignore fields, and it objects to NaN and
to fields that are never stored. So each class gets a generated function that compares the fields
at risk. Only a value that fails this test is walked part by part.
"""

from __future__ import annotations

import datetime as dt
import operator
from collections import deque
from collections.abc import Callable, Mapping, Set
from keyword import iskeyword
from types import FunctionType, NoneType
from typing import Any, get_args, get_origin

from streambus_client._codecs.annotations import alternatives, attributes_of, classes_in
from streambus_client._codecs.models import is_model

_Test = Callable[[Any, Any], bool]
_SEQUENCES = (list, tuple, deque)
_DEPTH_MAX = 32
"""Ends the search for a failing field in a value that contains itself."""
_LOOPS_MAX = 4
"""Bounds the nesting of generated code, since a type alias may be recursive."""
_ABSENT = "<absent>"


class FieldError(ValueError):
    """A part of a value cannot be stored. Each enclosing part adds its step to ``path``."""

    path = ""

    def within(self, step: str | tuple[Any]) -> FieldError:
        """Prepend a step: text such as ``.lines``, or a tuple with an index or a key."""
        self.path = _step_text(step) + self.path
        return self

    def __str__(self) -> str:
        subject = f"field {self.path.removeprefix('.')}" if self.path else "the value"
        return f"{subject} {self.args[0]}"


class SecretFieldError(FieldError, TypeError):
    """A field's class masks its content, so no value of it can be stored."""


class RoundTrip:
    """The comparison for one declared type.

    Args:
        annotation: the type.
        tolerates: whether the format deliberately turns the first scalar into the second.
    """

    def __init__(self, annotation: Any, tolerates: _Test = operator.is_) -> None:
        self._tolerates = tolerates
        self._models = set(filter(is_model, classes_in(annotation)))
        self._tests: dict[type, _Test] = {}
        self._tests.update({cls: self._compile(cls) for cls in self._models})
        self.is_same = self._compile(annotation)
        """The quick test. If it returns False, `check` decides."""

    def check(self, sent: Any, read: Any) -> None:
        """Raise FieldError if the values differ."""
        if error := self._difference(sent, read):
            raise error

    def _compile(self, annotation: Any) -> _Test:
        scope = {"tests": self._tests, "same": self._same, "tolerates": self._tolerates}
        return define_test("a, b", _statements(annotation, "a", "b", scope, 0), scope)

    def _same(self, sent: Any, read: Any) -> bool:
        return _equal(sent, read) or self._difference(sent, read) is None

    def _difference(self, sent: Any, read: Any) -> FieldError | None:
        cls, other = type(sent), type(read)
        ours, theirs = _parts(sent), _parts(read)
        if ours is None or theirs is None:
            if self._same_scalar(sent, read):
                return None
            if hasattr(sent, "get_secret_value"):
                return SecretFieldError("is a secret, which is stored only with a field_serializer")
            return FieldError(f"is {sent!r:.80}, but would be read as {read!r:.80}")
        if cls is not other and not self._may_become(cls, other):
            return FieldError(f"has type {cls.__name__}, but would be read as {other.__name__}")
        if isinstance(sent, Mapping) and len(ours) == len(theirs) and ours.keys() != theirs.keys():
            for key, changed in zip(sent, read, strict=True):
                if not self._same(key, changed):
                    return FieldError(f"has the key {key!r}, which would be read as {changed!r}")
            theirs = dict(zip(ours, theirs.values(), strict=True))
        for step, each in ours.items():
            if step not in theirs:
                return FieldError(f"would be missing from the {other.__name__}").within(step)
            if error := self._difference(each, theirs[step]):
                return error.within(step)
        if added := theirs.keys() - ours.keys():
            return FieldError("would be added on reading").within(added.pop())
        return None

    def _may_become(self, cls: type, other: type) -> bool:
        """Whether only the parts count, although the classes differ."""
        if not is_model(other):
            return any(issubclass(cls, k) and issubclass(other, k) for k in (_SEQUENCES, Mapping))
        cls, other = _unparameterized(cls), _unparameterized(other)
        return cls is other or (issubclass(cls, other) and cls not in self._models)

    def _same_scalar(self, sent: Any, read: Any) -> bool:
        if _equal(sent, read) or self._tolerates(sent, read):
            return True
        if isinstance(sent, dt.datetime) and isinstance(read, dt.datetime):
            # In the hour that a clock change repeats, == is false across time zones (PEP 495).
            return bool(sent.tzinfo and read.tzinfo) and not sent - read
        if isinstance(sent, Set) and isinstance(read, Set):
            unmatched = read - sent
            return len(sent) == len(read) and all(
                any(self._same(each, other) for other in unmatched) for each in sent - read
            )
        if hasattr(sent, "tolist"):  # NumPy
            return self._same(sent.tolist(), read.tolist() if hasattr(read, "tolist") else read)
        if type(sent) is not type(read):
            return False
        if sent.__class__.__eq__ is object.__eq__:
            return self._same(sent.__getstate__(), read.__getstate__())
        return not _equal(sent, sent) and not _equal(read, read)  # NaN


def locate(error: Exception, value: Any, try_part: Callable[[Any, Any, Any], object]) -> FieldError:
    """Add the innermost field that a serializer refuses to the serializer's error."""
    located = FieldError(f"cannot be serialized: {error}")
    for _ in range(_DEPTH_MAX):
        for step, each in (_parts(value) or {}).items():
            try:
                try_part(value, step, each)
            except Exception:  # noqa: BLE001 - the libraries' errors have no common base class
                located.path, value = located.path + _step_text(step), each
                break
        else:
            break
    return located


def _step_text(step: str | tuple[Any]) -> str:
    return step if isinstance(step, str) else f"[{step[0]!r}]"


def _equal(sent: Any, read: Any) -> bool:
    try:
        return bool(sent == read)
    except ValueError, TypeError, ArithmeticError:  # arrays, and signalling NaN
        return False


def _unparameterized(cls: type) -> type:
    return getattr(cls, "__pydantic_generic_metadata__", {}).get("origin") or cls


def _parts(value: Any) -> dict[Any, Any] | None:
    """The parts of a model, mapping or sequence, by their steps in a path."""
    cls: Any = type(value)
    if isinstance(value, _SEQUENCES):
        return {(index,): each for index, each in enumerate(value)}
    if is_model(cls):
        fields = {name: getattr(value, name, _ABSENT) for name in attributes_of(cls)}
        fields |= getattr(value, "__pydantic_extra__", None) or {}
        return {f".{name}": each for name, each in fields.items()}
    if isinstance(value, Mapping):
        return {(key,): each for key, each in value.items()}
    return None


def _statements(annotation: Any, a: str, b: str, scope: dict[str, Any], depth: int) -> list[str]:
    """Generate code that returns False unless the expressions ``a`` and ``b`` are the same."""
    is_exact, models = scope["tolerates"] is operator.is_, filter(is_model, classes_in(annotation))
    if all(is_exact and _has_native_equality(each) for each in models):
        return [f"if not ({a} == {b} or tolerates({a}, {b}) or same({a}, {b})): return False"]
    x, y = f"a{depth}", f"b{depth}"
    members = [each for each, _ in alternatives(annotation)]
    only, *others = [each for each in members if each is not NoneType]
    cls, arguments = get_origin(only) or only, [e for e in get_args(only) if e is not ...]
    dispatch = [f"if not tests.get(type({b}), same)({a}, {b}): return False"]
    if others or depth > _LOOPS_MAX:
        return dispatch
    if NoneType in members:
        inner = indent(_statements(only, a, b, scope, depth))
        return [f"if {a} is not None or {b} is not None:", *inner]
    if cls in _SEQUENCES and len(arguments) == 1:
        inner = indent(_statements(arguments[0], x, y, scope, depth + 1))
        loop = f"for {x}, {y} in zip({a}, {b}):"
        return [f"if len({a}) != len({b}) or type({a}) is set: return False", loop, *inner]
    if cls is dict:
        inner = [f"{y} = {b}[key]", *_statements(arguments[1], x, y, scope, depth + 1)]
        loop = f"for key, {x} in {a}.items():"
        return [f"if len({a}) != len({b}): return False", loop, *indent(inner)]
    if not is_model(cls) or (depth and _contains_models(cls)):
        return dispatch
    scope[label := f"class{id(cls)}"] = cls
    lines = [f"if type({a}) is not {label}: return False"]
    for name, each in _fields_at_risk(cls).items():
        access = "{}.{}" if name.isidentifier() and not iskeyword(name) else "getattr({}, {!r})"
        lines += _statements(each, access.format(a, name), access.format(b, name), scope, depth + 1)
    return lines


def define_test(parameters: str, body: list[str], scope: dict[str, Any]) -> Callable[..., bool]:
    """Define a function that returns True if its body neither returns nor raises."""
    lines = ["try:", *indent(body), "except Exception: return False", "return True"]
    source = "\n".join([f"def test({parameters}):", *indent(lines)])
    exec(source, scope)  # noqa: S102 - generated from the declared classes, never from data
    test: Callable[..., bool] = scope["test"]
    return test


def indent(lines: list[str]) -> list[str]:
    """Indent generated code by one level."""
    return [f" {line}" for line in lines]


def _contains_models(cls: Any) -> bool:
    fields = attributes_of(cls).values()
    return any(is_model(inner) for each in fields for inner in classes_in(each.annotation))


def _has_native_equality(cls: Any) -> bool:
    """Whether msgspec compares all of the class's fields, which is faster than generated code."""
    config = getattr(cls, "__struct_config__", None)
    return config is not None and config.eq and not isinstance(cls.__eq__, FunctionType)


def _fields_at_risk(cls: Any) -> dict[str, Any]:
    """The annotations of the fields whose values can change.

    msgspec serializes any value in any field. pydantic checks the types, so its simplest fields
    are safe unless the model has options or code of its own.
    """
    fields = {name: each.annotation for name, each in attributes_of(cls).items()}
    if not hasattr(cls, "model_config"):
        return fields
    if cls.model_config.get("extra") == "allow":
        return fields | {"__pydantic_extra__": Any}
    schema = cls.__pydantic_core_schema__
    hooks = ("post_init", "custom_init", "serialization")
    if cls.model_config or schema["type"] != "model" or any(map(schema.get, hooks)):
        return fields
    for name, field in schema["schema"].get("fields", {}).items():
        inner = field["schema"]
        while inner["type"] in ("default", "nullable") and "serialization" not in inner:
            inner = inner["schema"]
        is_simple = inner in ({"type": "int"}, {"type": "str"}, {"type": "bool"})
        if is_simple and field.keys() <= {"type", "schema", "metadata"}:
            fields.pop(name, None)
    return fields
