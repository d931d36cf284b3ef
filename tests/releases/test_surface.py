"""Today's code keeps the public surface of every release, and the names that its siblings use."""

import copy
import json
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from tests.releases import archive, siblings
from tests.releases.surface import FILE_NAME, breaks, load, observe

HERE = Path(__file__).parent
RELEASES = sorted(path.parent.name for path in HERE.glob(f"*/{FILE_NAME}"))

CONTRADICTIONS = {
    "d22ac96": {
        "json: topic describe t: lost .config.*:string": (
            "12d05ce1 writes numeric settings as numbers, and a value has only one type"
        ),
    },
}
"""Where two releases contradict each other, the later one stands: release → break → reason."""


def snapshot(release):
    return json.loads((HERE / release / FILE_NAME).read_text())


def test_surface_of_every_release_is_kept():
    code = load(HERE.parents[1])  # one test, so that only one worker parses the source
    check_public_surface(observe(Path(sys.executable), code))
    check_names_of_siblings(code)


def check_public_surface(today):
    assert len(RELEASES) >= 2
    for release in RELEASES:
        found = breaks(snapshot(release), today)
        for pattern in CONTRADICTIONS.get(release, ()):
            rest = [each for each in found if not fnmatchcase(each, pattern)]
            assert rest != found, f"{pattern} is no contradiction any more"
            found = rest
        assert not found, f"programs of {release} would break:\n" + "\n".join(found)


def check_names_of_siblings(code):
    stored = siblings.snapshots()
    assert archive.LATEST in stored
    for release, names in stored.items():
        found = siblings.breaks(names, sys.executable, code)
        assert not found, f"packages of {release} would break:\n" + "\n".join(found)


def test_a_missing_internal_name_is_a_break():
    gone = ["streambus_protocol.GONE", "streambus_protocol.gone.name"]
    names = {"python": {each: [] for each in [*gone, "streambus_protocol.FAILOVER_S"]}}
    found = siblings.breaks(names, sys.executable, code=None)
    assert found == [f"python: {each}: is gone" for each in gone]


def test_every_form_of_import_from_a_sibling_is_found():
    source = """
import os, streambus_b.inner, streambus_c as c
from streambus_a.own import mine
from streambus_b import module as renamed
def f(thing):
    from streambus_b import late
    return renamed.g(flag=c.X), streambus_b.inner.h, thing.member, os.sep
"""
    names, members = siblings.uses(source, "streambus_a")
    in_b = {f"streambus_b.{each}" for each in ("inner", "inner.h", "module", "module.g", "late")}
    assert names == {*in_b, "streambus_c", "streambus_c.X"}
    assert {"flag", "member"} <= members


@pytest.mark.parametrize(
    ("section", "name", "fact"),
    [
        ("python", "streambus_client.Producer", None),
        ("python", "streambus_client.Producer", "flush"),
        ("python", "streambus_protocol.ApiKey", "FETCH=3"),
        ("python", "streambus_storage.DiskFullError", "is StorageError"),
        ("commands", "streambus topic create", None),
        ("commands", "streambus consume", "--tail"),
        ("settings", "broker", "data_dir"),
        ("routes", "/health/ready", None),
        ("metrics", "/metrics streambus_topics", None),
        ("metrics", "/metrics streambus_storage_tables", "label tree"),
        ("json", "topic describe t", ".config.retention_ms:number"),
    ],
)
def test_removal_is_a_break(section, name, fact):
    release = snapshot("12d05ce1")
    changed = copy.deepcopy(release)
    if fact is None:
        del changed[section][name]
    else:
        changed[section][name].remove(fact)
    assert breaks(release, changed) == [
        f"{section}: {name}: " + ("is gone" if fact is None else f"lost {fact}")
    ]
    assert breaks(changed, release) == [], "an addition is no break"


@pytest.mark.parametrize(
    ("before", "now", "reason"),
    [
        ("a b=", "a b= c= d:=", None),
        ("a/ b:", "x b=", None),
        ("a b:=", "a **", None),
        ("a b", "a", "lost parameter b"),
        ("a b=", "a **", "lost parameter b"),
        ("a *", "a", "lost parameter *"),
        ("a b=", "a c= b=", "moved parameter b"),
        ("a", "a:", "moved parameter a"),
        ("a", "a/", "lost the name of parameter a"),
        ("a=", "a", "lost the default of a"),
        ("a", "a b:", "requires new parameter b"),
        ("a", "async a", "changed between async and blocking"),
    ],
)
def test_signature_must_allow_every_former_call(before, now, reason):
    found = breaks({"calls": {"f": before.split()}}, {"calls": {"f": now.split()}})
    assert found == ([f"calls: f: {reason}"] if reason else [])
