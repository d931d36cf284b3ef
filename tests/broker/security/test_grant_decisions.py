"""Grant semantics, and the equivalence of grants from log replay and from a snapshot."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from streambus_broker.controller import state_machine
from streambus_broker.controller.commands import AlterGrants, decode_command, encode_command
from streambus_broker.controller.grants import Grant, grants_allow, parse_grant
from streambus_broker.controller.state import ClusterState
from streambus_broker.errors import RefusedError
from streambus_broker.security.principal import Principal


def test_user_manager_cannot_become_an_administrator() -> None:
    grants = {
        "help": (parse_grant("manage user:*"),),
        "chief": (parse_grant("role:chiefs"),),
        "role:chiefs": (parse_grant("admin"),),
    }
    desk, chief = Principal("d", "user", "help"), Principal("d", "user", "chief")
    assert grants_allow(grants, desk, "manage", "user", "bob")
    for target in ("admin", "chief"):
        assert not grants_allow(grants, desk, "manage", "user", target)
        assert grants_allow(grants, chief, "manage", "user", target)
    assert not grants_allow(grants, desk, "manage", "grants")


def test_transaction_is_a_separate_resource() -> None:
    grants = {"bob": (parse_grant("write transaction:pay-*"), parse_grant("write t"))}
    bob = Principal("d", "user", "bob")
    assert grants_allow(grants, bob, "write", "transaction", "pay-1")
    assert not grants_allow(grants, bob, "write", "transaction", "t")
    assert not grants_allow(grants, bob, "write", "topic", "pay-1")


def test_invalid_grants_are_refused() -> None:
    for text in (
        "",
        "read",
        "own t",
        "read a*b",
        "read *a",
        "operate t",
        "read user:x",
        "read a b",
        "write group:g",
        "read user:*",
        "role:",
        "role:a b",
        "role:shop t",
    ):
        with pytest.raises(RefusedError, match="is not a valid grant"):
            parse_grant(text)
    for text in (
        "read t",
        "write orders.*",
        "manage *",
        "read group:g",
        "operate",
        "audit",
        "role:shop",
    ):
        assert str(parse_grant(text)) == text


def test_wildcard_excludes_internal_topics() -> None:
    assert parse_grant("read *").allows("read", "topic", "t")
    assert not parse_grant("read *").allows("read", "topic", "__coordination")


HOLDERS = ("alice", "bob", "role:one", "role:two")
GRANTS = ("read t", "write t", "manage orders.*", "operate", "role:one", "role:two")


@given(
    st.lists(
        st.tuples(
            st.sampled_from(HOLDERS),
            st.lists(st.sampled_from(GRANTS), max_size=3),
            st.lists(st.sampled_from(GRANTS), max_size=3),
        ),
        max_size=30,
    ),
    st.integers(0, 30),
)
def test_a_replayed_log_gives_the_same_grants_as_a_snapshot(
    changes: list[tuple[str, list[str], list[str]]], cut: int
) -> None:
    live, restored = ClusterState(), ClusterState()
    for index, (holder, add, remove) in enumerate(changes, 1):
        if index == cut:
            restored.load(live.encode())
        command = AlterGrants(holder, tuple(map(parse_grant, add)), tuple(map(parse_grant, remove)))
        for state in (live, restored):
            with suppress(RefusedError):
                state.adopt(
                    state_machine.evaluate(state, index, decode_command(encode_command(command)))
                )
        roles = {name for name in live.grants if name.startswith("role:")}
        given_out = {grant.right for each in live.grants.values() for grant in each}
        assert {name for name in given_out if name.startswith("role:")} <= roles
    assert cut > len(changes) or restored.grants == live.grants


def test_change_is_atomic_and_survives_a_snapshot() -> None:
    state = ClusterState()
    add = (parse_grant("read t"), parse_grant("operate"))
    command = decode_command(encode_command(AlterGrants("bob", add, ())))
    state.adopt(state_machine.evaluate(state, 1, command))
    read = ClusterState()
    read.load(state.encode())
    assert read.grants == state.grants == {"bob": (Grant("read", "topic", "t"), Grant("operate"))}
