"""Which changes explain a differing row. A letter is a value, and `-` an unchanged TOAST value."""

import pytest

from streambus_connect._verify.verdicts import Evidence, Suspect


def hashes(row):
    return [None if each == "-" else each.encode() for each in row or "---"]


@pytest.mark.parametrize(
    ("source", "copy", "changes", "is_explained"),
    [
        ("kab", "kcb", [], False),
        ("kab", "kcb", ["kcb", "kdb"], True),
        ("kab", "kcb", ["kc-"], True),
        ("kab", "kcx", ["kc-"], False),
        ("kab", "kcf", ["kcd", "kef"], False),
        ("kab", None, ["kc-"], False),
        ("kab", None, [None, "kab"], True),
        (None, "kab", [None], False),
        (None, "kab", ["kab", None], True),
        ("---", "kab", [], False),
    ],
)
def test_only_a_state_that_the_source_had_is_correct(source, copy, changes, is_explained):
    evidence = Evidence(Suspect("[1]", bool(source), bool(copy), hashes(source), hashes(copy)))
    for each in changes:
        evidence.add(each and hashes(each))
    assert evidence.explains(has_key=True) == is_explained


@pytest.mark.parametrize(
    ("changes", "counts"),
    [(["kab"] * 3, [5, 6, 7, 8]), ([None] * 2, [3, 4, 5]), ([None, "kab"], [4, 5, 6])],
)
def test_without_a_key_inserts_explain_no_loss_and_deletes_no_surplus(changes, counts):
    for count in range(10):
        evidence = Evidence(Suspect("[1]", 5, count, hashes("kab"), hashes("kab")))
        for each in changes:
            evidence.add(each and hashes(each))
        assert evidence.explains(has_key=False) == (count in counts)
