"""Finds the tests of a release that use only its public API. Pure.

A test is public unless it, or a definition in its file that it reaches, names something internal:
an import outside the release's surface, a private attribute, or a component of a broker. Shared
fixtures may use internals, for example to run a connector in a thread.
"""

import ast
import copy
import re

_BROKER_API = {"address", "clear", "config", "failed", "failure", "health", "start", "stop"}
_DEFINITIONS = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef
_NAMED_TUPLE_API = {"_asdict", "_fields", "_replace"}
_PUBLIC_PACKAGES = ("streambus_protocol.kafka.messages",)  # the surface does not list its modules
# These edit, generate or build the release's own source.
_SOURCE_READERS = (
    "tests.protocol.kafka.accelerator",
    "tests.support.seeded_bugs",
    "tools.blocking_clients",
    "tools.kafka_messages",
    "tools.message_tables",
    "tools.protocol_exports",
)


class Surface:
    """The public Python names of a release, from the section ``python`` of its snapshot."""

    def __init__(self, names):
        self._modules = {each.rpartition(".")[0] for each in names}
        self._names = {(each.partition(".")[0], each.rpartition(".")[2]) for each in names}
        members = set(names.get("streambus_broker.Broker", ())) - _BROKER_API
        elsewhere = (y for x in names if x.startswith("streambus_client") for y in names[x])
        self._components = {x for x in members.difference(elsewhere) if "address" not in x}

    def hides(self, path):
        """Whether a dotted name is internal. A public class is public in its own module too."""
        return path.startswith(_SOURCE_READERS) or (
            path.startswith("streambus_")
            and not path.startswith(_PUBLIC_PACKAGES)
            and path not in self._modules
            and (path.partition(".")[0], path.rpartition(".")[2]) not in self._names
        )

    def is_internal(self, node):
        match node:
            case ast.FunctionDef(name):  # seeded bugs are edits of the release's source
                return bool(re.search(r"_(bug|mutant)s?_", name))
            case ast.Import(names):
                return any(self.hides(each.name) for each in names)
            case ast.ImportFrom(module, names):
                return any(self.hides(f"{module}.{each.name}") for each in names)
            case ast.Attribute(ast.Name("self" | "os" | "sys")):
                return False
            case ast.Attribute(_, name):
                is_private = re.match(r"_[^_]", name) and name not in _NAMED_TUPLE_API
                return bool(is_private) or name in self._components
            case ast.Constant(str(text)):  # a target of monkeypatch, or a program for a subprocess
                return bool(re.search(r"streambus_\w+\._[a-z]", text))
        return False


def _statements(source):
    """The top-level statements, with one import statement for each imported name."""
    for statement in ast.parse(source).body:
        if isinstance(statement, ast.Import | ast.ImportFrom):
            for alias in statement.names:
                single = copy.copy(statement)
                single.names = [alias]
                yield single
        elif isinstance(statement, ast.If) and _used(statement.test) == {"TYPE_CHECKING"}:
            for each in _statements(ast.unparse(statement.body)):
                yield ast.If(statement.test, [each], statement.orelse)
        else:
            yield statement


def _defined(statement):
    match statement:
        case ast.Import([alias]) | ast.ImportFrom(_, [alias]):
            return {alias.asname or alias.name.partition(".")[0]}
        case ast.Assign([target, *_]) | ast.AnnAssign(target):
            return _used(target)
        case ast.If(ast.Name("TYPE_CHECKING"), [guarded]):
            return _defined(guarded)
    return {statement.name} if isinstance(statement, _DEFINITIONS) else set()


def _used(statement):
    """The names in a statement, including its parameters, which can name fixtures."""
    nodes = (each for each in ast.walk(statement) if isinstance(each, ast.Name | ast.arg))
    return {each.id if isinstance(each, ast.Name) else each.arg for each in nodes}


def _is_test(statement):
    return isinstance(statement, _DEFINITIONS) and statement.name.startswith(("test_", "Test"))


class _Unsliced(ast.NodeTransformer):
    """Removes the uses of `tests.support.slices`, which change only what CI runs."""

    def visit_FunctionDef(self, node):
        node.decorator_list = [x for x in node.decorator_list if ast.unparse(x) != "full_only"]
        return self.generic_visit(node)

    def visit_Call(self, node):
        self.generic_visit(node)
        node.keywords = [x for x in node.keywords if ast.unparse(x) != "marks=full_only"]
        match node:
            case ast.Call(ast.Name("sliced")):
                return next(each.value for each in node.keywords if each.arg == "full")
            case ast.Call(ast.Attribute(ast.Name("pytest"), "param"), values, []):
                return values[0] if len(values) == 1 else ast.Tuple(values, ast.Load())
        return node


def _full_form(test):
    return ast.dump(_Unsliced().visit(ast.parse(ast.unparse(test))))


class Module:
    """A Python file of a test suite."""

    def __init__(self, source):
        self._statements = list(_statements(source))
        self._uses = {each: _used(each) for each in self._statements}
        self.tests = {each.name: each for each in self._statements if _is_test(each)}
        self._definitions = {name: each for each in self._statements for name in _defined(each)}

    def _reached_from(self, statement):
        reached, pending = {statement}, [statement]
        while pending:
            names = self._uses[pending.pop()] & self._definitions.keys()
            pending += {self._definitions[each] for each in names} - reached
            reached.update(pending)
        return reached

    def _internal(self, surface):
        direct = {x for x in self._statements if any(map(surface.is_internal, ast.walk(x)))}
        return {each for each in self._statements if self._reached_from(each) & direct}

    def public_tests(self, surface):
        internal = self._internal(surface)
        return {name for name, each in self.tests.items() if each not in internal}

    def tests_edited_in(self, other):
        """The tests that another version lacks or changes, other than by slicing them."""
        same = set(map(ast.dump, other.tests.values()))
        changed = {name for name, each in self.tests.items() if ast.dump(each) not in same}
        kept = {_full_form(other.tests[name]) for name in changed & other.tests.keys()}
        return {name for name in changed if _full_form(self.tests[name]) not in kept}

    def tolerant_source(self, surface):
        """The source, changed so that a removed internal name fails only the tests that use it."""
        internal, body = self._internal(surface), []
        for each in self._statements:
            is_shared = isinstance(each, ast.ImportFrom) and str(each.module).startswith("tests.")
            if each in internal or is_shared:
                handler = ast.ExceptHandler(ast.Name("Exception"), None, [ast.Pass()])
                body.append(ast.Try([each], [handler], [], []))
            else:
                body.append(each)
        return ast.unparse(ast.Module(body, [])) + "\n"  # some tests append to a module
