"""Schemas move with their ids."""

from __future__ import annotations

import pytest

from tests.migrate.cluster import run
from tests.migrate.registry import FakeRegistry, running_registry


def filled() -> FakeRegistry:
    registry = FakeRegistry()
    uses = [{"name": "Money", "subject": "a/money", "version": 1}]
    registry.add("orders-value", 1, 7, '"string"')
    registry.add("orders-value", 3, 3, '"Order"', references=uses, schemaType="JSON")
    registry.add("a/money", 1, 9, '"Money"', schemaType="JSON")
    registry.add("gone", 1, 7, '"string"')
    registry.deleted = {("gone", 1), ("orders-value", 1)}
    registry.rules["orders-value"] = "FULL"
    return registry


def test_schemas_keep_ids_versions_references_and_deletions() -> None:
    source, target = filled(), FakeRegistry()
    with running_registry(source) as one, running_registry(target) as other:
        assert "4 versions of schemas copied" in run("schemas", "--from", one, "--to", other)
        assert "0 versions of schemas copied" in run("schemas", "--from", one, "--to", other)
    assert target.versions == source.versions
    assert target.deleted == source.deleted
    assert target.rules == source.rules
    assert target.modes == {}


def test_conflicting_schema_id_aborts_migration() -> None:
    source, target = filled(), FakeRegistry()
    target.add("other", 1, 3, '"another schema"')
    with running_registry(source) as one, running_registry(target) as other:
        said = run("schemas", "--from", one, "--to", other, code=1)
    assert "has a different schema with id 3: nothing was written" in said
    assert list(target.versions) == ["other"]


@pytest.mark.parametrize("subject", ["a", "other"])
def test_a_schema_that_differs_only_in_its_rules_stops_everything(subject: str) -> None:
    source, target = filled(), FakeRegistry()
    source.add("a", 1, 1, '"int"', ruleSet={"domainRules": [{"name": "mask"}]})
    target.add(subject, 1, 1, '"int"')
    with running_registry(source) as one, running_registry(target) as other:
        said = run("schemas", "--from", one, "--to", other, code=1)
    assert "nothing was written (differences: ruleSet)" in said
    assert list(target.versions) == [subject]


def test_unknown_fields_are_copied_or_reported() -> None:
    source, keeping, dropping = FakeRegistry(), FakeRegistry(), FakeRegistry()
    source.add("a", 1, 1, '"int"', future={"x": 1}, ts=5, guid="g", metadata=None)
    source.configs[""] = {"compatibilityGroup": "major", "normalize": False}
    keeping.also_kept = ("future", "compatibilityGroup")
    with (
        running_registry(source) as one,
        running_registry(keeping) as good,
        running_registry(dropping) as bad,
    ):
        run("schemas", "--from", one, "--to", good)
        assert "differences: future" in run("schemas", "--from", one, "--to", bad, code=1)
        del source.versions["a"][1]["future"]
        assert "lacks compatibilityGroup" in run("schemas", "--from", one, "--to", bad, code=1)
    assert keeping.versions["a"][1]["future"] == {"x": 1}
    assert keeping.configs[""] == {"compatibilityGroup": "major"}


def test_rate_limited_requests_are_retried_and_modes_restored() -> None:
    class Limited(FakeRegistry):
        calls = 0

        def answer(self, method, path, query, body):
            self.calls += 1
            return 429 if self.calls in (1, 3) else super().answer(method, path, query, body)

    source, target = Limited(), Limited()
    source.add("a", 1, 1, '"int"')
    target.modes["a"] = "READONLY"
    with running_registry(source) as one, running_registry(target) as other:
        run("schemas", "--from", one, "--to", other)
    assert target.versions == source.versions
    assert target.modes == {"a": "READONLY"}


def test_unreachable_registry_is_reported() -> None:
    with running_registry(FakeRegistry()) as one:
        gone = one
    said = run("schemas", "--from", f"{gone.replace('//', '//me:secret@')}", "--to", gone, code=3)
    assert "does not respond" in said
    assert "secret" not in said
